// @ts-check
/** Health classification and root cause detection, with the thresholds and wording that all screens share. */

/** @typedef {import("./parts.js").Tone} Tone */
/** @typedef {{Requests: number, Failed: number, ClientErrors: number, Denied: number, FailedAtLeast: number, Rate: number, P50Ms: number | null, P99Ms: number | null, Atmost: boolean, Protocol: string, LastAt: string | null, Open: number, SentRate: number, ReceivedRate: number, Stalled?: number, StalledS?: number, Why?: string}} Golden `Why`: a service's failing instances */
/** @typedef {Golden & {Source: string, Destination: string, Outcome?: string}} Call `Outcome`: of the connections to an external host */
/** @typedef {{Name: string, Kind: string, Protocol: string, Instances: number, Passing: number, Warning: number, Critical: number, Tags: string[], InMesh: boolean, Since: string | null, Why: string, FailingCheck: string, FailingNode: string, Versions: {Name: string, Instances: number, Critical: number}[]}} Service */

const SERF_HEALTH_NAME = "Serf Health Status"; // a check's name, which Consul's API fixes
const FAILURES_MIN = 5; // fewer failures may be noise
const WARNING_SHARE = 0.01;
const FAILING_SHARE = 0.05;

const ORDER = { failing: 0, warning: 1, well: 2, unknown: 3 };

/** @param {Tone[]} tones @returns {Tone} */
export function worst(...tones) {
  return tones.reduce((one, other) => (ORDER[other] < ORDER[one] ? other : one));
}

/** Return a sort key that puts the worst tone first. @param {Tone} tone */
export function rank(tone) {
  return ORDER[tone];
}

/** Return true if there were requests or bytes, or a connection is open. @param {Partial<Golden> | undefined} calls */
export function isActive(calls) {
  return Boolean(calls?.Requests || calls?.Open || calls?.SentRate || calls?.ReceivedRate);
}

/** Return true if the metrics count connections, and not requests. @param {Golden} calls */
export function isTcp(calls) {
  return calls.Protocol === "tcp" || calls.Protocol === "tls";
}

/** Classify traffic by its metrics. Without traffic, the state is unknown. @param {{Requests: number, Failed: number} | undefined} calls @returns {Tone} */
export function ofCalls(calls) {
  if (!calls?.Requests) return isActive(calls) ? "well" : "unknown";
  const share = calls.Failed / calls.Requests;
  if (calls.Failed < FAILURES_MIN || share < WARNING_SHARE) return "well";
  return share < FAILING_SHARE ? "warning" : "failing";
}

/** Classify a service by what its error rate hides: instances that fail or are ejected, and requests that hang. @param {Golden | undefined} calls @returns {Tone} */
export function ofHidden(calls) {
  return calls?.Why || (calls?.Stalled ?? 0) >= FAILURES_MIN ? "warning" : "unknown";
}

/**
 * Return the first minute of the current failure. `isExact` is false unless a minute with successful calls precedes it,
 * because the history covers one hour, and an agent that restarts loses its part.
 * @param {{At: string, Requests: number, Failed: number}[]} minutes oldest first
 */
export function failingSince(minutes) {
  const used = minutes.filter((minute) => minute.Requests);
  const isFailing = (/** @type {typeof used[0]} */ { Requests, Failed }) => Failed / Requests >= WARNING_SHARE;
  const last = used.findLastIndex(isFailing);
  if (last < 0 || last < used.length - 2) return null; // the history does not have the failure yet
  const healthy = used.slice(0, last).findLastIndex((minute) => !isFailing(minute));
  return { at: used[healthy + 1].At, isExact: healthy >= 0 };
}

/** Classify a service by its health checks. @param {Service | undefined} service @returns {Tone} */
export function ofHealth(service) {
  if (!service?.Instances) return service?.Why ? "warning" : "unknown";
  if (service.Critical === service.Instances) return "failing";
  return service.Critical || service.Warning || service.Why ? "warning" : "well";
}

/** Return the first server that is down, or "". The catalog lists the servers as the service `consul`. @param {Service | undefined} service */
export function downServer(service) {
  return service?.Name === "consul" && service.FailingCheck === SERF_HEALTH_NAME ? service.FailingNode : "";
}

/** Return true for the name of a person or a job, or of a group of them. @param {string} name */
export function isUser(name) {
  return /^(user|group):/.test(name);
}

/** Return the cluster of a name such as `api@dc2` or `api@peer=east` in words, or "" for a local service. @param {string} name */
export function clusterOf(name) {
  const [, peer, cluster] = /@(peer=)?(.+)$/.exec(name) ?? [];
  return cluster && !isUser(name) ? `${peer ? "peer" : "datacenter"} ${cluster}` : "";
}

/**
 * Return the called local services that are not in the catalog and whose calls all fail. A service outside the catalog that
 * does respond is external.
 * @param {Service[]} services @param {Golden[]} totals the metrics of each service, with its `Name`
 * @returns {Set<string>}
 */
export function unregistered(services, totals) {
  const failing = totals.filter((one) => one.Requests && one.Failed >= one.Requests).map((one) => /** @type {any} */ (one).Name);
  const registered = new Set(failing.length ? services.map((service) => service.Name.toLowerCase()) : []);
  return new Set(failing.filter((name) => !registered.has(name.toLowerCase()) && !clusterOf(name)));
}

/**
 * @typedef {{
 *   service: string, tone: Tone, why: string, calls: Golden | undefined, since: string | null,
 *   begins: boolean, affected: string[], beyond: string[], denied: string[], isUnregistered: boolean,
 * }} Trouble `begins`: true for a root cause, which has no failing upstream; `beyond`: the failing upstreams otherwise;
 *   `affected`: the downstream services; `denied`: the upstreams that deny enough of its calls to explain its failures.
 */

/**
 * Return the services that have problems, root causes first.
 * @param {Service[]} services
 * @param {Call[]} calls
 * @param {Golden[]} answered the metrics of each service, with its `Name`
 * @returns {Trouble[]}
 */
export function troubles(services, calls, answered) {
  /** @type {Map<string, Golden>} */
  const totals = new Map(answered.map((one) => [/** @type {any} */ (one).Name, one]));
  const health = new Map(services.map((service) => [service.Name, service]));
  /** @type {Map<string, Set<string>>} */
  const callers = new Map();
  /** @type {Map<string, Set<string>>} */
  const callees = new Map();
  for (const call of calls) {
    if (ofCalls(call) !== "failing" && ofCalls(call) !== "warning") continue;
    if (!call.Source) continue; // clients outside the mesh are not services
    add(callers, call.Destination, call.Source);
    add(callees, call.Source, call.Destination);
  }
  const missing = unregistered(services, answered);
  /** @type {Trouble[]} */
  const found = [];
  for (const name of new Set([...health.keys(), ...callers.keys()])) {
    const service = health.get(name);
    const tone = worst(ofHealth(service), ofCalls(totals.get(name)), ofHidden(totals.get(name)), callers.has(name) ? "warning" : "well");
    if (tone !== "failing" && tone !== "warning") continue;
    const beyond = [...(callees.get(name) ?? [])].filter((one) => one !== name);
    const failed = totals.get(name)?.Failed || Infinity;
    const denied = [...new Set(calls.filter((call) => call.Source === name && 2 * call.Denied >= failed).map((call) => call.Destination))];
    found.push({
      service: name, tone, why: service?.Why ?? "", calls: totals.get(name), since: service?.Since ?? null,
      begins: !beyond.length && !denied.length, denied, affected: above(callers, name), beyond, isUnregistered: missing.has(name),
    }); // prettier-ignore
  }
  return found.sort(
    (one, other) =>
      Number(other.begins) - Number(one.begins) ||
      rank(one.tone) - rank(other.tone) ||
      other.affected.length - one.affected.length ||
      (other.calls?.FailedAtLeast ?? 0) - (one.calls?.FailedAtLeast ?? 0) ||
      one.service.localeCompare(other.service),
  );
}

/** Return the direct and indirect callers of a service. @param {Map<string, Set<string>>} callers @param {string} name */
function above(callers, name) {
  const found = new Set([name]);
  for (const one of found) for (const caller of callers.get(one) ?? []) found.add(caller);
  found.delete(name);
  return [...found];
}

/** @param {Map<string, Set<string>>} map @param {string} name @param {string} value */
function add(map, name, value) {
  const known = map.get(name);
  if (known) known.add(value);
  else map.set(name, new Set([value]));
}
