// @ts-check
/** Service calls, shown as a graph and as a table with the same data. */

import "../graph/picture.js";

import { h } from "../core/dom.js";
import { rate, whole } from "../core/format.js";
import { clusterOf, ofCalls, ofHealth, rank, unregistered, worst } from "../core/judge.js";
import { matching, table } from "../core/table.js";
import { name } from "../core/text.js";
import { columns, problems, share } from "./calls.js";

/** @typedef {import("../core/page.js").Page} Page */
/** @typedef {import("../core/judge.js").Call} Call */
/** @typedef {import("../core/judge.js").Service} Service */
/** @typedef {import("../core/judge.js").Trouble} Trouble */
/** @typedef {import("../graph/picture.js").Role} Role */

const OUTSIDE = "outside the mesh"; // the source of calls without an identity, such as a gateway's clients
const NODES_MAX = 200; // a graph with more nodes is unreadable
const NODES_OF_MORE = 60; // the number of nodes shown in that case, least healthy first
const NODES_FEW = 16; // a larger graph needs the full width of the page, and has shorter texts

/** @type {Record<Role, string>} */
const LEGEND = { cause: "likely root cause", affected: "affected by a failing upstream", unregistered: "called, but not registered" };

/** @param {Page} page @param {Call[]} calls @param {Trouble[]} troubles @param {string} [centre] @returns {import("../core/dom.js").Content} */
export function neighbours(page, calls, troubles, centre) {
  const text = (/** @type {Call} */ call) => `${call.Source} ${call.Destination}`;
  const rows = [...calls].sort(worstFirst);
  const { graph, left } = picture(page, matching(page, rows, text), troubles, centre);
  const legend = Object.entries(LEGEND).filter(([role]) => graph.nodes.some((node) => node.role === role));
  return h(
    "div",
    { class: graph.nodes.length > NODES_FEW ? "neighbours" : "neighbours few" },
    graph.nodes.length > 0 && h(
      "section",
      { "aria-label": "Service graph" },
      h("mesh-graph", { key: centre ?? "", role: "group", "aria-label": "Graph of the calls in the table", graph }),
      legend.length > 0 && h("p", { class: "legend" }, legend.map(([role, meaning]) => h("span", { key: role }, h("span", { class: `node failing ${role}` }), meaning))),
      left > 0 && h("p", { class: "quiet" }, `${whole(left)} more services are not shown in the graph. Search for a service, or select one.`),
    ),
    h("section", { "aria-label": "Calls" }, table(page, {
      caption: "Calls",
      rows,
      key: (call) => `${call.Source}\n${call.Destination}`,
      text,
      none: "No traffic yet. Calls appear here when services with sidecars call each other.",
      columns: [
        { title: "Source", by: (call) => call.Source, cell: (call) => service(page, call.Source) },
        { title: "Destination", by: (call) => call.Destination, cell: (call) => service(page, call.Destination) },
        ...columns((/** @type {Call} */ call) => call),
      ],
    })),
  );
}

/** @param {Call} one @param {Call} other */
function worstFirst(one, other) {
  return rank(ofCalls(one)) - rank(ofCalls(other)) || other.Denied - one.Denied || other.Rate - one.Rate;
}

/** @param {Page} page @param {string} one */
function service(page, one) {
  return one ? h("a", { href: page.link(["services", one]) }, name(one)) : OUTSIDE;
}

/**
 * Build the graph of the calls, and count the services that do not fit.
 * @param {Page} page @param {Call[]} calls @param {Trouble[]} troubles @param {string} [centre]
 */
function picture(page, calls, troubles, centre) {
  const { overview, traffic } = page.answers;
  const health = new Map(overview.Services.map((/** @type {Service} */ one) => [one.Name, one]));
  const totals = new Map(traffic.Services.map((/** @type {any} */ one) => [one.Name, one]));
  const names = [...new Set(calls.flatMap((call) => [call.Source, call.Destination]))];
  const shown = new Set(names.length > NODES_MAX ? names.slice(0, NODES_OF_MORE) : names);
  const isFew = shown.size <= NODES_FEW;
  const sending = new Set(traffic.Edges.filter((/** @type {Call} */ call) => call.Requests).map((/** @type {Call} */ call) => call.Source));
  const roles = rolesOf(troubles, unregistered(overview.Services, traffic.Services));
  const nodes = [...shown].map((one) => {
    const [inbound, role] = [totals.get(one), roles.get(one)];
    return {
      name: one || OUTSIDE,
      role,
      tone: worst(ofHealth(health.get(one)), ofCalls(inbound), inbound?.Denied || role ? "warning" : "unknown"),
      text: inbound?.Requests ? summary(inbound, role, isFew) : sending.has(one) ? (clusterOf(one) ? "remote caller" : "outbound only") : "idle",
      href: page.link(one ? ["services", one] : ["services"]),
      isCentre: one === centre,
    };
  });
  const edges = calls.filter((call) => shown.has(call.Source) && shown.has(call.Destination)).map((call) => {
    const isFailing = rank(ofCalls(call)) < 2;
    const isMostlyDenied = call.Denied > (isFailing ? call.Failed : 0);
    const part = share(isMostlyDenied ? call.Denied : call.Failed, call.Requests);
    const healthy = centre ? rate(call.Rate) : "";
    return {
      from: call.Source || OUTSIDE,
      to: call.Destination,
      tone: isMostlyDenied ? "warning" : ofCalls(call),
      text: isMostlyDenied ? `${part} denied` : isFailing ? `${part} errors` : healthy,
      brief: isMostlyDenied ? "denied" : isFailing ? part.replace("over ", ">") : healthy,
      weight: call.Rate < 1 ? 0 : call.Rate < 100 ? 1 : 2,
      isAffected: isFailing && !isMostlyDenied && roles.get(call.Destination) === "affected",
    };
  });
  edges.sort((one, other) => Number(one.isAffected) - Number(other.isAffected));
  return { graph: { nodes, edges }, left: names.length - shown.size };
}

/** Return the role of each service that takes part in a failure. @param {Trouble[]} troubles @param {Set<string>} missing the unregistered services */
function rolesOf(troubles, missing) {
  /** @type {Map<string, Role>} */
  const roles = new Map();
  for (const { service, begins, affected } of troubles) {
    if (!begins) roles.set(service, "affected");
    else if (affected.length) roles.set(service, "cause");
  }
  for (const service of missing) roles.set(service, "unregistered");
  return roles;
}

/** Summarize a node's inbound traffic. @param {import("../core/judge.js").Golden} calls @param {Role | undefined} role @param {boolean} hasRoom */
function summary(calls, role, hasRoom) {
  if (role === "unregistered") return "not registered";
  if (role === "cause") return hasRoom ? `root cause, ${rate(calls.Rate)}` : "root cause";
  const found = problems(calls);
  if (!hasRoom) return found[0] ?? rate(calls.Rate);
  return (found.length > 1 ? found : [rate(calls.Rate), found[0] ?? "100 % success"]).join(", ");
}
