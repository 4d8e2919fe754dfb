// @ts-check
/** The Routing tab: a service's effective routes, subsets and policies with their sources, and its traffic by version. */

import { part } from "../core/api.js";
import { h } from "../core/dom.js";
import { facts } from "../core/parts.js";
import { every, live, minor } from "../core/reads.js";
import { plainTable } from "../core/table.js";
import { name } from "../core/text.js";
import { versionReads, versions } from "./versions.js";

/** @typedef {import("../core/dom.js").Content} Content */
/** @typedef {import("../core/page.js").Page} Page */
/** @typedef {{Kind: string, Namespace: string, Name: string}} Source */
/** @typedef {{Name: string, Matches: string[], Action: string, Destinations: {Target: string, Port: number, Percent: number}[], Settings: string[], Sources: Source[]}} Route */
/** @typedef {{Name: string, Numbers: number[], Protocol: string}} Port */
/** @typedef {{Name: string, Filter: string, OnlyPassing: boolean, Sources: Source[]}} Subset */
/** @typedef {{Targets: string[], Settings: string[], Sources: Source[]}} Policy */
/** @typedef {{Protocol: string, ProtocolSources: Source[], CallerNamespaces: string[], Ports: Port[], Routes: Route[], TcpRoutes: Route[], Subsets: Subset[], Policies: Policy[]}} Routing */

const EDGE_KINDS = ["api-gateway", "ingress-gateway"];
const STATUS_S = 10;

/** @param {Page} page @param {string} service */
export function routingReads(page, service) {
  return {
    routing: live(`/v1/mesh/routing/${part(service)}`, { "caller-namespace": page.query.get("caller") }),
    ...versionReads(targetsOf(page.answers.routing)),
    members: minor(live(`/v1/health/service/${part(service)}`)),
    ...(gatewayInstances(page).length ? { gateways: minor(every(STATUS_S, "/v1/gateways")) } : {}),
  };
}

/** Return the service's instances that are gateways, as NODE/ID. @param {Page} page @returns {string[]} */
function gatewayInstances(page) {
  /** @type {any[]} */
  const rows = page.answers.members ?? [];
  return rows.filter((row) => EDGE_KINDS.includes(row.Service.Kind)).map((row) => `${row.Node.Node}/${row.Service.ID}`);
}

/** Render the listeners and problems of the resources that configure a gateway's instances. @param {Page} page @param {string[]} own */
function gateways(page, own) {
  /** @type {any[]} */
  const all = page.answers.gateways ?? [];
  const served = all.filter((one) => one.Instances.some((/** @type {any} */ { Node, ServiceID }) => own.includes(`${Node}/${ServiceID}`)));
  const listener = (/** @type {any} */ one) => name(`${one.Port} ${one.Protocol} ${one.Hostnames.join(", ")}`.trim());
  return [
    section("Listeners", served, [
      { title: "Source", cell: (one) => sources(page, [one]) },
      { title: "Listeners", cell: (one) => lines(one.Listeners.map(listener)) },
      { title: "Problems", cell: (one) => lines(one.Problems.map(name)) },
    ]),
    h("p", { class: "quiet" }, "This service is a gateway. Its routes are in ", h("a", { href: page.link(["config"]) }, "Configuration"), "."),
  ];
}

/** Return the targets that the routes name. @param {Routing | undefined} found */
function targetsOf(found) {
  return [...new Set(found?.Routes.flatMap((route) => route.Destinations.map(({ Target }) => Target)))].sort();
}

/** @param {Page} page @returns {Content} */
export function routing(page) {
  const own = gatewayInstances(page);
  if (own.length) return gateways(page, own);
  /** @type {Routing} */
  const { Protocol, ProtocolSources, CallerNamespaces, Ports, Routes, TcpRoutes, Subsets, Policies } = page.answers.routing;
  const source = { title: "Source", cell: (/** @type {{Sources: Source[]}} */ { Sources }) => sources(page, Sources) };
  return [
    facts([
      ["Protocol", Protocol],
      ["Protocol set by", sources(page, ProtocolSources)],
      ["Ports", lines(Ports.map((port) => [name(port.Name), ` ${port.Numbers.join(", ")} (${port.Protocol})`]))],
      ["Callers in namespace", CallerNamespaces.length > 0 && namespaces(page, CallerNamespaces)],
    ]),
    versions(page, targetsOf(page.answers.routing)),
    section(TcpRoutes.length ? "HTTP routes" : "Routes", Routes, [
      { title: "Match", cell: (route) => match(route, Routes.length === 1) },
      { title: "Destination", cell: destinations },
      { title: "Settings", cell: (route) => lines(route.Settings.map(name)) },
      source,
    ]),
    Routes.length > 1 && h("p", { class: "quiet" }, "The first route that matches applies.", Routes.at(-1)?.Matches.length ? " Other traffic is rejected." : ""),
    section("TCP and TLS routes", TcpRoutes, [
      { title: "Match", cell: (route) => match(route, TcpRoutes.length === 1) },
      { title: "Destination", cell: destinations },
      source,
    ]),
    section("Subsets", Subsets, [
      { title: "Name", cell: (subset) => name(subset.Name) },
      { title: "Instances", cell: ({ Filter, OnlyPassing }) => [Filter ? h("code", null, name(Filter)) : "all", OnlyPassing && ", only passing"] },
      source,
    ]),
    section("Policies", Policies, [
      { title: "Target", cell: (policy) => lines(policy.Targets.map(name)) },
      { title: "Settings", cell: (policy) => lines(policy.Settings.map(name)) },
      source,
    ]),
  ];
}

/** @template Row @param {string} title @param {Row[]} rows @param {import("../core/table.js").Column<Row>[]} columns */
function section(title, rows, columns) {
  return rows.length > 0 && [h("h2", null, title), plainTable(title, rows, columns)];
}

/** @param {Route} route @param {boolean} isOnly */
function match({ Matches }, isOnly) {
  if (!Matches.length) return isOnly ? "all traffic" : "all other traffic";
  return lines(Matches.map((one, place) => [place > 0 && "or ", name(one)]));
}

/** @param {Route} route */
function destinations({ Destinations, Action }) {
  if (!Destinations.length) return name(Action);
  return lines(Destinations.map(({ Target, Port, Percent }) => [name(Port ? `${Target}:${Port}` : Target), Destinations.length > 1 && ` ${Percent} %`]));
}

/** Render links to the resources and config entries that set a value. @param {Page} page @param {Source[]} found */
function sources(page, found) {
  if (!found.length) return "default";
  return lines(found.map(({ Kind, Namespace, Name }) => {
    const href = page.link(Namespace ? ["config", "resource", `${Kind}/${Namespace}/${Name}`] : ["config", Kind, Name]);
    return h("a", { href }, name(`${Kind} ${Namespace ? `${Namespace}/` : ""}${Name}`));
  }));
}

/** Render the choice among the namespaces whose callers have their own routing. @param {Page} page @param {string[]} all */
function namespaces(page, all) {
  return h(
    "select",
    { "aria-label": "Callers in namespace", value: page.query.get("caller") ?? "", onchange: (/** @type {any} */ event) => page.set({ caller: event.target.value }) },
    h("option", { value: "" }, "any other"),
    all.map((one) => h("option", { key: one, value: one }, one)),
  );
}

/** @param {Content[]} items */
function lines(items) {
  return items.length > 0 && h("ul", { class: "values" }, items.map((item) => h("li", null, item)));
}
