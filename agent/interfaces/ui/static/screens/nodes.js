// @ts-check
/** The list of nodes, unhealthy ones first. */

import { h } from "../core/dom.js";
import { every, live, minor } from "../core/reads.js";
import { settings } from "../core/settings.js";
import { table } from "../core/table.js";
import { name } from "../core/text.js";
import { checks } from "./instances.js";

/** @typedef {{Node: string, Address: string, Meta: Record<string, string>}} Node */

/** @type {import("../core/page.js").Screen} */
export const screen = {
  title: () => "Nodes",
  reads: (page) => ({
    nodes: live("/v1/catalog/nodes"),
    critical: minor(live("/v1/health/state/critical")),
    members: page.datacenter === settings.datacenter && minor(every(60, "/v1/agent/members")),
  }),
  view: (page) => {
    /** @type {Map<string, any[]>} */
    const failing = new Map();
    for (const check of page.answers.critical ?? []) failing.set(check.Node, [...(failing.get(check.Node) ?? []), check]);
    const count = (/** @type {Node} */ node) => failing.get(node.Node)?.length ?? 0;
    // Only gossip has Mesh's own version. The catalog has the version of the Consul API that the node implements.
    const versions = new Map(page.answers.members?.map((/** @type {any} */ member) => [member.Name, member.Tags.mesh]));
    const version = (/** @type {Node} */ { Node, Meta }) => versions.get(Node) ?? (Meta?.["consul-version"] ? `Consul API ${Meta["consul-version"]}` : "");
    return table(page, {
      caption: "Nodes",
      rows: [...page.answers.nodes].sort((one, other) => count(other) - count(one)),
      key: (node) => node.Node,
      text: (node) => `${node.Node} ${node.Address} ${Object.entries(node.Meta ?? {}).join(" ")}`,
      choices: [{ name: "status", title: "State", of: (node) => (count(node) ? "critical" : "passing") }],
      none: "No nodes, or your token cannot read any.",
      columns: [
        { title: "Name", by: (node) => node.Node, cell: (node) => h("a", { href: page.link(["nodes", node.Node]) }, name(node.Node)) },
        { title: "State", isNumber: false, by: (node) => -count(node), cell: (node) => checks(failing.get(node.Node) ?? []) },
        { title: "Address", by: (node) => node.Address, cell: (node) => name(node.Address) },
        { title: "Version", isMinor: true, by: version, cell: (node) => name(version(node)) },
      ],
    });
  },
};
