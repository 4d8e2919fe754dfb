// @ts-check
/** The list of services, those that need attention first. */

import { h } from "../core/dom.js";
import { whole } from "../core/format.js";
import { downServer, isHostsFault, ofCalls, ofHealth, stopsOf, troubles, worst } from "../core/judge.js";
import { state, time } from "../core/parts.js";
import { every, live, minor } from "../core/reads.js";
import { table } from "../core/table.js";
import { name } from "../core/text.js";
import { columns, versionsOf } from "./calls.js";

/** @typedef {import("../core/judge.js").Service} Service */

const WORDS = { failing: "failing", warning: "degraded", well: "healthy", unknown: "unknown" };

/** @param {Service} service */
const lacksSidecar = (service) => !service.InMesh && !service.Kind && service.Name !== "consul";

/**
 * Describe the problem in a service's traffic by its cause, as the start screen does.
 * @param {any} traffic @param {string} service @param {import("../core/judge.js").Trouble | undefined} trouble
 */
function ofTraffic(traffic, service, trouble) {
  if (trouble?.deniedRequests) return trouble.deniedRequests.Text;
  if (isHostsFault(traffic, service)) {
    const { Nodes } = traffic.SuspectHosts;
    return `likely caused by the ${Nodes.length > 1 ? "link between" : "host"} ${Nodes.join(" and ")}`;
  }
  if (trouble?.beyond.length) return `caused by its calls to ${trouble.beyond.join(", ")}`;
  const symptoms = [trouble?.suspect?.Text, trouble?.calls?.Why].filter(Boolean).join("; ");
  const [stop] = stopsOf(traffic, service);
  return symptoms || (stop && (stop.Source === service ? `its calls to ${stop.Destination} have stopped` : `calls from ${stop.Source || "outside the mesh"} have stopped`));
}

/** @type {import("../core/page.js").Screen} */
export const screen = {
  title: () => "Services",
  reads: () => ({ overview: live("/v1/mesh/overview"), traffic: minor(every(10, "/v1/mesh/traffic")) }),
  view: (page) => {
    const { overview, traffic } = page.answers;
    const found = troubles(overview.Services, traffic);
    const order = new Map(found.map((one, place) => [one.service, place]));
    const place = (/** @type {Service} */ service) => order.get(service.Name) ?? order.size;
    const calls = new Map(traffic?.Services.map((/** @type {any} */ one) => [one.Name, one]));
    /** @param {Service} service */
    const tone = (service) => worst(ofHealth(service), ofCalls(calls.get(service.Name)), found[place(service)]?.tone ?? (stopsOf(traffic, service.Name).length ? "warning" : "unknown"));
    return table(page, {
      caption: "Services",
      rows: [...overview.Services].sort((one, other) => place(one) - place(other) || one.Name.localeCompare(other.Name)),
      key: (service) => service.Name,
      text: (service) => `${service.Name} ${service.Tags.join(" ")} ${service.Kind} ${service.Why}`,
      choices: [
        { name: "status", title: "State", of: (service) => WORDS[tone(service)] },
        { name: "kind", title: "Kind", of: (service) => service.Kind || "service" },
      ],
      none: "No services yet. Add one on its host with: mesh service add NAME -port PORT",
      columns: [
        {
          title: "Name",
          by: (service) => service.Name,
          cell: (service) => [h("a", { href: page.link(["services", service.Name]) }, name(service.Name)), [downServer(service) ? `${downServer(service)} is down` : service.Why, ofTraffic(traffic, service.Name, found[place(service)]), lacksSidecar(service) && "no sidecar"].map((why) => why && h("p", { class: "why" }, name(why)))],
        },
        {
          title: "Instances",
          by: place,
          cell: (service) => [
            state(ofHealth(service), service.Passing === service.Instances ? whole(service.Instances) : `${whole(service.Passing)} of ${whole(service.Instances)} passing`),
            service.Since && service.Passing < service.Instances && h("p", { class: "why" }, "since ", time(service.Since)),
          ],
        },
        ...(overview.Services.some((/** @type {Service} */ one) => versionsOf(one)) ? [{ title: "Versions", cell: (/** @type {Service} */ one) => name(versionsOf(one)) }] : []),
        ...columns((/** @type {Service} */ service) => calls.get(service.Name), traffic?.Services),
      ],
    });
  },
};
