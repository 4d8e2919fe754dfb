// @ts-check
/** The start screen: current failures, their root causes and the service graph. */

import { healthRead } from "../core/health.js";
import { canariesRead, canaryLines } from "./canary.js";
import { egressRead, neighbours } from "./neighbours.js";
import { learningNotice, learningRead } from "./observed.js";
import { verdict, verdictReads } from "./verdict.js";

/** @type {import("../core/page.js").Screen} */
export const screen = {
  title: () => "Topology",
  reads: (page) => ({
    health: healthRead(),
    learning: learningRead(),
    egress: egressRead(),
    canaries: canariesRead(),
    ...verdictReads(page.answers.health),
  }),
  view: (page) => {
    const { Traffic } = page.answers.health;
    return [verdict(page), learningNotice(page), canaryLines(page), Traffic && neighbours(page, Traffic.Edges)];
  },
};
