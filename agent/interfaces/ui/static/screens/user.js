// @ts-check
/** The page of a person or a job: its intentions and its calls. */

import { h } from "../core/dom.js";
import { troubles } from "../core/judge.js";
import { every, live } from "../core/reads.js";
import { section } from "../core/table.js";
import { name } from "../core/text.js";
import { saying } from "./intentions.js";
import { neighbours } from "./neighbours.js";

/** @typedef {import("../core/verdicts.js").Intention} Intention */

export function userReads() {
  return { overview: live("/v1/mesh/overview"), rules: live("/v1/connect/intentions"), traffic: every(10, "/v1/mesh/traffic") };
}

/** @param {import("../core/page.js").Page} page @param {string} source */
export function user(page, source) {
  const { overview, rules, traffic } = page.answers;
  /** @type {Intention[]} */
  const own = rules.filter((/** @type {Intention} */ one) => one.SourceName === source);
  const calls = traffic.Edges.filter((/** @type {any} */ call) => call.Source === source);
  return [
    h("p", null, "A user: a person or a job that calls services from outside the mesh. ", h("code", null, "mesh user list"), " shows its logins."),
    calls.length > 0 && neighbours(page, calls, troubles(overview.Services, traffic), source),
    section("Intentions", own, [
      { title: "Destination", cell: (one) => h("a", { href: page.link(["intentions", one.DestinationName], { source }) }, name(one.DestinationName)) },
      { title: "Action", cell: saying },
    ]),
  ];
}
