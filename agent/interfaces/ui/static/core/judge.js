// @ts-check
/** Health classification, with the thresholds and wording that all screens share. */

/** @typedef {import("./parts.js").Tone} Tone */
/** @typedef {{Requests: number, Failed: number, ClientErrors: number, Denied: number, FailedAtLeast: number, Rate: number, P50Ms: number | null, P99Ms: number | null, Atmost: boolean, Protocol: string, LastAt: string | null, Open: number, SentRate: number, ReceivedRate: number, Stalled?: number, StalledS?: number, MeanMs?: number, Why?: string}} Golden `Why`: a service's failing instances */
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
function ofHidden(calls) {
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

/** @typedef {{Source: string, Destination: string, Since: string, Note: string}} Stop */

/** Return the stopped calls from and to a service. @param {{Stopped?: Stop[]} | undefined} traffic @param {string} service */
export function stopsOf(traffic, service) {
  return traffic?.Stopped?.filter(({ Source, Destination }) => Source === service || Destination === service) ?? [];
}

/** Return true if a call's steady traffic has stopped. @param {{Stopped?: Stop[]}} traffic @param {Call} call */
export function hasStopped(traffic, call) {
  return traffic.Stopped?.some(({ Source, Destination }) => Source === call.Source && Destination === call.Destination) ?? false;
}

/** Return true if a suspect host or link explains a service's problem. @param {any} traffic @param {string} service */
export function isHostsFault(traffic, service) {
  const { Services = [], Affected = [] } = traffic?.SuspectHosts ?? {};
  return Services.includes(service) || Affected.includes(service);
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

/** @typedef {{Service: string, Node: string, Severity: string, Text: string, Fix: string}} DeniedRequests */
/** @typedef {{Service: string, Kind: string, Text: string, Since: string | null, Where: string, Path: string[], Affected: string[], Changes: {At: string, Text: string}[], Doubts: string[]}} Suspect */
/**
 * @typedef {{
 *   service: string, tone: Tone, why: string, calls: Golden | undefined, since: string | null, suspect: Suspect | undefined,
 *   begins: boolean, affected: string[], beyond: string[], denied: string[], isUnregistered: boolean, deniedRequests: DeniedRequests | undefined,
 * }} Trouble `beyond`: the upstreams that explain it; `begins`: true without any; `affected`: the callers that see it;
 *   `denied`: those of `beyond` that deny its calls.
 */

/**
 * Return the services that have problems: the agent's suspects in its order, then those that no upstream explains.
 * @param {Service[]} services
 * @param {{Edges?: Call[], Services?: (Golden & {Name: string})[], Suspects?: Suspect[], DeniedRequests?: DeniedRequests[], ExplainedBy?: Record<string, string[]>} | undefined} traffic
 * @returns {Trouble[]}
 */
export function troubles(services, traffic) {
  const { Edges = [], Services = [], Suspects = [], DeniedRequests = [], ExplainedBy = {} } = traffic ?? {};
  const totals = new Map(Services.map((row) => [row.Name, row]));
  const health = new Map(services.map((service) => [service.Name, service]));
  const explained = new Map(Object.entries(ExplainedBy));
  const failing = Edges.filter((call) => call.Source && rank(ofCalls(call)) < 2); // clients outside the mesh are not services
  const involved = new Set([...failing.map((call) => call.Destination), ...Suspects.flatMap(({ Service, Affected }) => [Service, ...Affected.filter((name) => explained.has(name))])]);
  for (const { Name } of Services) if (isHostsFault(traffic, Name)) involved.add(Name);
  const missing = unregistered(services, Services);
  const blocked = DeniedRequests.filter(({ Severity }) => Severity !== "hint");
  /** @type {Trouble[]} */
  const found = [];
  for (const name of new Set([...health.keys(), ...involved, ...blocked.map(({ Service }) => Service)])) {
    const [service, calls] = [health.get(name), totals.get(name)];
    const deniedRequests = blocked.find(({ Service }) => Service === name);
    const tone = worst(ofHealth(service), ofCalls(calls), ofHidden(calls), deniedRequests?.Severity === "failure" ? "failing" : deniedRequests || involved.has(name) ? "warning" : "well");
    if (tone !== "failing" && tone !== "warning") continue;
    const suspect = Suspects.find(({ Service }) => Service === name);
    const beyond = suspect || deniedRequests ? [] : (explained.get(name) ?? []);
    found.push({
      service: name, tone, why: service?.Why ?? "", calls, since: service?.Since ?? null, suspect, begins: !beyond.length, beyond,
      denied: beyond.filter((upstream) => Edges.some((call) => call.Denied && call.Source === name && call.Destination === upstream)),
      affected: suspect?.Affected ?? [...new Set(failing.filter((call) => call.Destination === name).map((call) => call.Source))],
      isUnregistered: missing.has(name), deniedRequests,
    }); // prettier-ignore
  }
  const place = (/** @type {Trouble} */ { suspect, begins, deniedRequests }) => (deniedRequests?.Severity === "failure" ? -1 : suspect ? Suspects.indexOf(suspect) : Suspects.length + Number(!begins));
  return found.sort((one, other) => place(one) - place(other) || rank(one.tone) - rank(other.tone) || rank(ofCalls(one.calls)) - rank(ofCalls(other.calls)) || one.service.localeCompare(other.service));
}
