// @ts-check
/** The screen for one service: its health, callers, instances, routing and intentions. */

import { part } from "../core/api.js";
import { h } from "../core/dom.js";
import { whole } from "../core/format.js";
import { clusterOf, isHostsFault, isTcp, isUser, stopsOf, troubles } from "../core/judge.js";
import { facts, state, tabs, time } from "../core/parts.js";
import { every, live, minor } from "../core/reads.js";
import { settings } from "../core/settings.js";
import { name } from "../core/text.js";
import { total, versionsOf } from "./calls.js";
import { canariesRead, canarySteps } from "./canary.js";
import { gatewayFacts, gatewayProblems, gatewayRead, hasListeners } from "./gateway.js";
import { hour } from "./hour.js";
import { instances } from "./instances.js";
import { learnedRoutes } from "./learned.js";
import { egressRead, neighbours } from "./neighbours.js";
import { routing, routingReads } from "./routing.js";
import { user, userReads } from "./user.js";
import { describe, historyRead, stopped, suspectHosts } from "./verdict.js";

/** @typedef {import("../core/page.js").Page} Page */

const TABS = { topology: "Overview", instances: "Instances", routing: "Routing" };

/** @type {Record<string, (page: Page, service: string) => Record<string, import("../core/reads.js").Read | false>>} */
const READS = {
  topology: (page, service) => ({
    overview: live("/v1/mesh/overview"),
    traffic: every(10, "/v1/mesh/traffic"),
    egress: egressRead(service),
    canaries: canariesRead(),
    ...historyRead(service),
    gateway: hasListeners(stateOf(page, service)?.Kind) && gatewayRead(service),
  }),
  instances: (_, service) => ({ instances: live(`/v1/health/service/${part(service)}`), traffic: minor(every(10, "/v1/mesh/traffic")) }),
  routing: routingReads,
};

/** @type {Record<string, (page: Page, service: string) => import("../core/dom.js").Content>} */
const VIEWS = { topology: overview, instances, routing };

/** @param {Page} page @returns {keyof typeof TABS} */
function tabOf(page) {
  return page.params.tab in TABS ? /** @type {keyof typeof TABS} */ (page.params.tab) : "topology";
}

/** @type {import("../core/page.js").Screen} */
export const screen = {
  title: (page) => page.params.name,
  reads: (page) => (isUser(page.params.name) ? userReads : READS[tabOf(page)])(page, page.params.name),
  tabs: (page) =>
    tabs("About this service", clusterOf(page.params.name) || isUser(page.params.name) ? [] : [
      ...Object.entries(TABS).map(([tab, text]) => ({ text, href: page.link(["services", page.params.name, tab]), isOpen: tab === tabOf(page) })),
      { text: "Intentions", href: page.link(["intentions", page.params.name]), isOpen: false },
    ]),
  view: (page) => (isUser(page.params.name) ? user : VIEWS[tabOf(page)])(page, page.params.name),
};

/** Return a service's row of the overview. @param {Page} page @param {string} service */
function stateOf(page, service) {
  return page.answers.overview?.Services.find((/** @type {any} */ one) => one.Name === service);
}

/** @param {Page} page @param {string} service */
function overview(page, service) {
  const { overview, traffic, [`history ${service}`]: history } = page.answers;
  const known = stateOf(page, service);
  const calls = traffic.Edges.filter((/** @type {any} */ call) => call.Source === service || call.Destination === service);
  const found = troubles(overview.Services, traffic);
  const own = traffic.Services.filter((/** @type {any} */ one) => one.Name === service);
  const [inbound, tcp] = [total(own), own.find(isTcp)];
  const trouble = found.find((one) => one.service === service);
  const stops = stopsOf(traffic, service);
  const problems = [isHostsFault(traffic, service) && suspectHosts(page, traffic.SuspectHosts), trouble && describe(page, trouble), stops.length > 0 && stopped(stops)];
  if (!known && !calls.length) return h("p", { class: "none" }, "Service ", name(service), " does not exist, or your token cannot read it.");
  return [
    problems.some(Boolean) ? h("section", { class: "verdict" }, problems) : h("p", null, untroubled(page, service)),
    gatewayProblems(page, service),
    facts([
      ["Instances", known && whole(known.Instances)],
      known?.Kind?.endsWith("-gateway") ? ["Kind", known.Kind] : ["Protocol", known?.Protocol],
      ["Versions", versionsOf(known) && name(versionsOf(known))],
      ["Open connections", inbound?.Open ? whole(inbound.Open) : null],
      ["Failed connections", tcp && `${whole(tcp.Failed)} in the last minute`],
      ["Tags", known?.Tags.length > 0 && name(known.Tags.join(", "))],
      ...gatewayFacts(page),
      ["Mesh certificate expiry", traffic.CertificateEnds?.[service] && time(traffic.CertificateEnds[service])],
      ["Links", settings.dashboards.service && h("a", { href: dashboard(page, service), rel: "noopener noreferrer" }, "Dashboard")],
    ]),
    canarySteps(page, service),
    known?.Kind === "mesh-gateway" ? h("p", { class: "none" }, "This gateway relays encrypted connections. They count for the called services.") : neighbours(page, calls, found, service),
    learnedRoutes(page, service),
    history && hour(history, traffic.At, own.length > 0 && own.every(isTcp), inbound),
  ];
}

/** Render the state of a service in which no problem is visible. @param {Page} page @param {string} service */
function untroubled(page, service) {
  const isKnown = Boolean(stateOf(page, service));
  if (!isKnown && clusterOf(service)) return state("unknown", ["In the ", name(clusterOf(service))]);
  if (page.isPartial("overview")) return state("unknown", isKnown ? "No problem in the instances that your token can read" : "Your token can read no instance");
  return isKnown ? state("well", "Healthy") : state("unknown", "Not registered in this datacenter");
}

/** Render the link to the service's external dashboard, if one is configured. @param {Page} page @param {string} service */
function dashboard(page, service) {
  /** @type {Record<string, string>} */
  const values = { "Service.Name": service, "Service.Namespace": "default", "Service.Partition": "default", Datacenter: page.datacenter };
  return settings.dashboards.service.replace(/{{\s*([\w.]+)\s*}}/g, (_, field) => encodeURIComponent(values[field] ?? ""));
}
