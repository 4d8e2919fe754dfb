// @ts-check
/** The screens that list and edit ACL policies. */

import { part } from "../core/api.js";
import { h } from "../core/dom.js";
import { drafting } from "../core/draft.js";
import { live, orNone } from "../core/reads.js";
import { removal } from "../core/removal.js";
import { may } from "../core/rights.js";
import { table } from "../core/table.js";
import { name, short } from "../core/text.js";
import { access } from "./tokens.js";

/** @typedef {import("../core/page.js").Page} Page */

const BUILT_IN = /^00000000-0000-0000-0000-/;
const BEGINNING = `service_prefix "" {
  policy = "read"
}
node_prefix "" {
  policy = "read"
}
`;

/** @type {import("../core/page.js").Screen} */
export const screen = {
  title: (page) => (page.params.id === "create" ? "New policy" : page.params.id ? short(page.answers?.policy?.Name ?? "Policy") : "Policies"),
  reads: ({ params: { id } }) => (id === "create" ? {} : id ? { policy: orNone(live(`/v1/acl/policy/${part(id)}`)) } : { policies: live("/v1/acl/policies") }),
  isBegun: ({ state: { title, made } }) => !made && Boolean(title),
  view: (page) => (page.params.id ? one(page) : [access(page, "policies"), all(page)]),
};

/** @param {Page} page */
function all(page) {
  return [
    may("acl", "write") && h("p", null, h("a", { class: "button", href: page.link(["acls", "policies", "create"]) }, "New policy")),
    table(page, {
      caption: "Policies",
      rows: /** @type {any[]} */ (page.answers.policies),
      key: (policy) => policy.ID,
      text: (policy) => `${policy.Name} ${policy.Description}`,
      none: "No policies that your token can read.",
      columns: [
        { title: "Name", by: (policy) => policy.Name, cell: (policy) => h("a", { href: page.link(["acls", "policies", policy.ID]) }, name(policy.Name)) },
        { title: "Description", cell: (policy) => name(policy.Description) },
      ],
    }),
  ];
}

/** @param {Page} page */
function one(page) {
  const isNew = page.params.id === "create";
  const { policy } = page.answers;
  const { title = "", made } = page.state;
  if (!isNew && !policy) return h("p", { class: "none" }, "This policy does not exist.");
  const stored = { text: isNew ? BEGINNING : policy.Rules, index: policy?.ModifyIndex ?? 0 };
  const isReadOnly = !may("acl", "write") || (!isNew && BUILT_IN.test(policy.ID));
  return [
    isNew && h("p", { class: "fields" }, h("label", null, "Name", h("input", { value: title, required: true, autocomplete: "off", spellcheck: "false", oninput: (/** @type {any} */ event) => page.change({ title: event.target.value }) }))),
    policy?.Description && h("p", null, name(policy.Description)),
    drafting(page, {
      label: "Rules",
      stored,
      isReadOnly,
      isHeld: isNew && !title,
      save: async (Rules, index) => {
        if (isNew) {
          page.change({ made: (await page.send("PUT", "/v1/acl/policy", { body: { Name: title, Rules } })).data });
          return true;
        }
        return replace(page, { ...policy, Rules }, index);
      },
    }),
    made && h("p", null, "Created: ", h("a", { href: page.link(["acls", "policies", made.ID]) }, name(made.Name))),
    !isNew && !isReadOnly && removal(page, {
      what: "policy",
      name: policy.Name,
      note: "Tokens with this policy lose its permissions.",
      act: async () => {
        await page.ask("DELETE", `/v1/acl/policy/${part(policy.ID)}`);
        page.go(["acls", "policies"]);
      },
    }),
  ];
}

/**
 * Update a policy. Policies have no check-and-set, so the index is compared just before the write.
 * @param {Page} page @param {any} policy @param {number} index
 */
async function replace(page, policy, index) {
  const path = `/v1/acl/policy/${part(policy.ID)}`;
  const now = (await page.ask("GET", path, { orNone: true })).data;
  if (now?.ModifyIndex !== index) {
    await page.refresh();
    return false;
  }
  const { ID, Name, Description, Rules, Datacenters } = policy;
  await page.send("PUT", path, { body: { ID, Name, Description, Rules, Datacenters } });
  return true;
}
