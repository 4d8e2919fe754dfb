// @ts-check
/** The start screen: current failures, their root causes and the service graph. */

import { troubles } from "../core/judge.js";
import { every, live, minor } from "../core/reads.js";
import { canariesRead, canaryLines } from "./canary.js";
import { egressRead, neighbours } from "./neighbours.js";
import { learningNotice, learningRead } from "./observed.js";
import { verdict, verdictReads } from "./verdict.js";

const TRAFFIC_S = 10; // the metrics do not update more often

/** @type {import("../core/page.js").Screen} */
export const screen = {
  title: () => "Topology",
  reads: (page) => ({
    overview: live("/v1/mesh/overview"),
    traffic: minor(every(TRAFFIC_S, "/v1/mesh/traffic")),
    learning: learningRead(),
    egress: egressRead(),
    canaries: canariesRead(),
    ...verdictReads(troublesIn(page.answers)),
  }),
  view: (page) => {
    const { traffic } = page.answers;
    const found = troublesIn(page.answers);
    return [verdict(page, found, page.answers), learningNotice(page), canaryLines(page), traffic && neighbours(page, traffic.Edges, found)];
  },
};

/** @param {Record<string, any>} answers */
function troublesIn({ overview, traffic }) {
  return troubles(overview?.Services ?? [], traffic);
}
