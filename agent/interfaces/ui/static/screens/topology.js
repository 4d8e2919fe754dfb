// @ts-check
/** The start screen: current failures, their root causes and the service graph. */

import { troubles } from "../core/judge.js";
import { every, live, minor } from "../core/reads.js";
import { neighbours } from "./neighbours.js";
import { verdict } from "./verdict.js";

const TRAFFIC_S = 10; // the metrics do not update more often

/** @type {import("../core/page.js").Screen} */
export const screen = {
  title: () => "Topology",
  reads: () => ({ overview: live("/v1/mesh/overview"), traffic: minor(every(TRAFFIC_S, "/v1/mesh/traffic")) }),
  view: (page) => {
    const { overview, traffic } = page.answers;
    const found = troubles(overview.Services, traffic?.Edges ?? [], traffic?.Services ?? []);
    return [verdict(page, found, page.answers), traffic && neighbours(page, traffic.Edges, found)];
  },
};
