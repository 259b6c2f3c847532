// Everything from the cluster enters the page as a text node or an attribute value, never as markup.

const INTERVAL_MS = 4000;
/** A published page may stay open all day, and a server pays for it. */
const PUBLISHED_INTERVAL_MS = 10000;
const HISTORY_MS = 10 * 60 * 1000;
const MAX_ROWS = 300;
const MAX_AFFECTED = 12;
const DAY = 86400;
/** The last hour has this many cells, each of this many seconds. */
const HOUR_CELLS = 12;
const STEP = 300;
/** A request that hangs must not leave the past on the page. Plain `sampan dashboard` also waits for its probes. */
const TIMEOUT_MS = 120000;
const PUBLISHED_TIMEOUT_MS = 30000;
/** In seconds. The recorder confirms the history every two minutes, and less often while states keep changing. */
const MAX_HISTORY_AGE = 900;
const UNCONFIRMED = 300;
/** The class of each app state, the worst first. */
const APP_STATES = { down: "broken", degraded: "unseen", starting: "skipped", unknown: "skipped", up: "ok", stopped: "skipped" };
const STATES = { ok: ["✓", "passed"], broken: ["✕", "broken"], unseen: ["?", "not seen"], skipped: ["", "not reached"] };

const $ = (id) => document.getElementById(id);
const samples = new Map();
const shown = new Map();
/** The apps that the user has opened or closed. */
const opened = new Map();
let overview = { problems: [], unchecked: [], apps: [] };
let past = { apps: [], incidents: [] };
let apps = [];
/** Whether the last request for the apps has succeeded. */
let areAppsKnown = false;
let cronjobs = [];
let pods = [];
let machines = {};
/** The namespace filter: empty for all, null for that of the command line. */
let scope = new URLSearchParams(location.search).get("scope");

function element(tag, attributes, ...children) {
  const isShape = ["svg", "polygon", "polyline"].includes(tag);
  const node = isShape ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value) node.setAttribute(name, value);
  }
  node.append(...children.flat().filter(Boolean));
  return node;
}

const span = (className, text) => element("span", { class: className }, text);
const line = (...children) => element("div", { class: "line" }, ...children);
const muted = (text) => element("p", { class: "muted" }, text);
/** Wraps between words, and not at the hyphen of a flag. */
const command = (text) => element("code", {}, text.split(" ").flatMap((word, index) => [index && " ", span("", word)]));
const dotted = (...parts) => parts.filter(Boolean).join(" · ");
const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
const size = (bytes) => {
  const [unit, power] = bytes < 2 ** 20 ? ["KiB", 10] : bytes < 2 ** 30 ? ["MiB", 20] : bytes < 2 ** 40 ? ["GiB", 30] : ["TiB", 40];
  const amount = bytes / 2 ** power;
  return `${amount.toFixed(amount < 10 ? 1 : 0)} ${unit}`;
};
const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
const date = (time, options) => new Date(time * 1000).toLocaleString("en", { month: "short", day: "numeric", hourCycle: "h23", ...options });
const isSame = (object, other) => ["kind", "namespace", "name"].every((field) => object[field] === other[field]);
const stateOf = ({ layer, partial, remark }) => (remark ? "skipped" : layer !== "none" ? "broken" : partial ? "unseen" : "ok");
const linkTo = ({ kind, namespace, name }) => "#" + new URLSearchParams({ object: `${kind}/${name}`, namespace });

/** Redraws only what has changed, which keeps focus, selection and scroll position. */
function draw(id, data, build) {
  const key = JSON.stringify(data);
  if (shown.get(id) === key) return;
  shown.set(id, key);
  $(id).replaceChildren(...[build()].flat().filter(Boolean));
}

/** At most MAX_ROWS list items, and a last one that counts the rest or says `empty`. */
function limited(all, item, empty) {
  const rest = all.length > MAX_ROWS ? `${all.length - MAX_ROWS} more; use the filters` : !all.length && empty;
  return [...all.slice(0, MAX_ROWS).flatMap((entry) => item(entry)), rest && element("li", {}, muted(rest))];
}

async function get(view, parameters = {}) {
  const signal = AbortSignal.timeout(overview.published ? PUBLISHED_TIMEOUT_MS : TIMEOUT_MS);
  const response = await fetch(`/api/${view}?${new URLSearchParams(scope == null ? parameters : { ...parameters, scope })}`, { signal });
  // This device was revoked: the reloaded page says so, and holds nothing of the cluster.
  if (response.status === 401 && response.headers.get("Content-Type")?.startsWith("text/html")) location.reload();
  if (!response.ok) throw new Error((await response.text()).trim() || `status ${response.status}`);
  return response.json();
}

/** What stands in place of the response to a request that has failed. */
const unknown = (error) => `Unknown: ${error instanceof TypeError ? "no connection" : error.message}`;

const drawUnknown = (id, error) => draw(id, unknown(error), () => element("li", {}, muted(unknown(error))));

const problemOf = (object) => overview.problems.find(({ affects }) => affects.some((affected) => isSame(affected, object)));
const severityClass = ({ severity }) => (severity === "critical" ? "broken" : "unseen");

/** The object in the address, if any. */
function chosen() {
  const parameters = new URLSearchParams(location.hash.slice(1));
  const object = parameters.get("object");
  return object ? { object, namespace: parameters.get("namespace") ?? "" } : null;
}

const isChosen = (object) => JSON.stringify(object) === JSON.stringify(chosen());

const isCurrent = ({ kind, namespace, name }) => isChosen({ object: `${kind}/${name}`, namespace });
const objectLink = (object, ...children) => element("a", { href: linkTo(object), "aria-current": isCurrent(object) && "true" }, ...children);

function drawProblems() {
  const { problems, unchecked } = overview;
  const lasted = ({ since }) => since && `for ${duration(Date.now() / 1000 - Date.parse(since) / 1000)}`;
  const chip = (one) => objectLink(one, span("muted", `${one.kind} `), one.name);
  const item = (problem) => element("li", { class: severityClass(problem) },
    line(span("pill", problem.severity), span("muted", dotted(problem.layer, lasted(problem), problem.silenced && "silenced"))),
    element("p", {}, problem.cause),
    problem.affects.length && element("div", { class: "line affected" }, problem.affects.slice(0, MAX_AFFECTED).map(chip),
      problem.affects.length > MAX_AFFECTED && span("muted", `and ${problem.affects.length - MAX_AFFECTED} more`)),
    command(problem.next));
  $("trouble").hidden = !problems.length && !unchecked.length;
  $("trouble-title").textContent = problems.length ? "Problems" : "No problems found";
  draw("problems", [problems, problems.map(lasted), chosen()], () => limited(problems, item));
  $("gaps").hidden = !unchecked.length;
  draw("unchecked", unchecked, () => limited(unchecked, (text) => element("li", {}, muted(text))));
}

/** The verdict of the diagnosis. Ready replicas alone do not show that an app works. */
function verdictOf(object) {
  const verdict = overview.apps.find(({ subject }) => isSame(subject, object));
  const problem = overview.problems.find(({ key }) => key === verdict?.problem);
  // A server of an earlier release does not tell whether there is evidence.
  return { state: verdict?.state ?? "unknown", hasEvidence: verdict?.has_evidence ?? true, restarts: verdict?.restarts, problem };
}

/** The class, the value, and the words below it. */
function backupState({ volumes, saved, time, failed, partial }) {
  if (partial) return ["", "not seen", "backup"];
  if (failed) return ["broken", "failing", time ? `last ${age(time)}` : "backup"];
  if (!saved) return ["unseen", "no backup"];
  return saved < volumes ? ["unseen", age(time), `${saved} of ${volumes} claims`] : ["", age(time), "backed up"];
}

/** The share of the recorded time in which an app served, without the time that it was stopped. Only no outage gives 100 %. */
function uptime(days) {
  const [up, degraded, down] = [0, 1, 2].map((state) => sum(days.map((day) => day[state])));
  if (!up && !degraded && !down) return "";
  return down ? `${(Math.floor((10000 * (up + degraded)) / (up + degraded + down)) / 100).toFixed(2)}%` : "100%";
}

/** Each span of time has the colour of its worst state, as high as the share of it that was recorded. */
function timeCell([up, degraded, down, stopped] = [0, 0, 0, 0], start, length, label) {
  const known = up + degraded + down + stopped;
  const isLast = past.now - start <= length;
  const missing = (isLast ? past.now - start : length) - known;
  // The last minutes are always unconfirmed.
  const isWhole = known > 0 && missing < (isLast ? UNCONFIRMED : 60);
  const height = isWhole ? 100 : known && Math.round(Math.min(90, Math.max(25, (100 * known) / (known + missing))));

  const parts = Object.entries({ up, degraded, down, stopped, "not recorded": !isWhole && known && missing });
  const times = parts.map(([state, seconds]) => seconds && `${state} ${lasting(seconds)}`);
  return {
    state: down ? "broken" : degraded ? "unseen" : "ok",
    running: known > stopped ? Math.max(25, Math.round(height * (1 - stopped / known))) : 0,
    height,
    title: dotted(label, ...times, !known && "not recorded"),
  };
}

function uptimeBars({ days, hour, uptime, hourUptime }, ...captions) {
  const cell = ({ state, running, height, title }) => {
    const node = element("i", { class: running && state, title });
    node.style.setProperty("--running", `${running}%`);
    node.style.setProperty("--recorded", `${height}%`);
    return node;
  };
  const bar = (name, cells, share, period) =>
    element("div", { class: `days ${name}`, role: "img", "aria-label": `${share ? `${share} up` : "No uptime recorded"} in the last ${period}` }, cells.map(cell));
  return element("div", { class: "periods" }, bar("month", days, uptime, "30 days"), bar("hour", hour, hourUptime, "hour"), captions);
}

/** The seconds of several services in one span of time, as those of their app: it is as long down as the worst of them. */
function worstSeconds(spans) {
  const known = spans.filter((seconds) => seconds && sum(seconds));
  const running = known.filter(([up, degraded, down]) => up + degraded + down);
  const longest = (all, measure) => Math.max(0, ...all.map(measure));
  const total = longest(running, ([up, degraded, down]) => up + degraded + down);
  const down = longest(running, (seconds) => seconds[2]);
  const degraded = Math.min(total - down, longest(running, (seconds) => seconds[1]));
  return [total - down - degraded, degraded, down, longest(known, sum) - total];
}

/** The bars and the uptime of some services together. */
function describePast(services) {
  const records = past.apps.filter(({ object }) => services.some((service) => isSame(object, service)));
  // A server of an earlier release sends no hour.
  const spans = (name, length) => Array.from({ length }, (_, index) => worstSeconds(records.map((record) => record[name]?.[index])));
  const [days, hour] = [spans("days", 30), spans("hour", HOUR_CELLS)];
  return {
    days: days.map((seconds, index) => {
      const start = past.firstDay + index * DAY;
      return timeCell(seconds, start, DAY, start && date(start + DAY / 2));
    }),
    hour: hour.map((seconds, index) => {
      const before = (HOUR_CELLS - index) * STEP;
      return timeCell(seconds, past.now - before, STEP, `${before / 60} min ago`);
    }),
    uptime: uptime(days),
    hourUptime: uptime(hour),
    earlierRestarts: sum(records.map((record) => record.earlierRestarts ?? 0)),
  };
}

/** Only a backup measures what a volume holds. */
function describeUsage({ memory, disk, backup }) {
  return {
    memory: memory && size(memory),
    backup: backup && backupState(backup),
    disk: disk?.used == null ? disk?.capacity && ["", size(disk.capacity), "claimed"] : ["", size(disk.used), disk.capacity ? `of ${size(disk.capacity)}` : "used"],
  };
}

/** A workload with all that its row shows, so that equal descriptions need no redrawing. */
function describeService(service) {
  const verdict = areAppsKnown ? verdictOf(service) : { state: "unknown" };
  const history = describePast([service]);
  return {
    ...service, ...verdict, ...history, ...describeUsage(service),
    restarts: verdict.restarts == null ? null : verdict.restarts + history.earlierRestarts,
    // A server of an earlier release sends one link.
    links: service.links ?? [service.link].filter(Boolean),
  };
}

/** The same for the workloads of one app together. It has the state of the worst. */
function describeApp(workloads) {
  const services = workloads.map(describeService);
  const rank = ({ state }) => ["up", "unknown", "starting", "degraded", "down"].indexOf(state);
  const worst = services.reduce((first, second) => (rank(second) > rank(first) ? second : first));
  const { namespace, appDisk, appBackup, appUpdate: update } = workloads[0];
  const title = titleOf(worst);
  if (services.length === 1) return { ...worst, title, services, update };

  const id = `${namespace}/${title}`;
  return {
    ...describePast(services),
    ...describeUsage({ memory: sum(workloads.map(({ memory }) => memory ?? 0)), disk: appDisk, backup: appBackup }),
    id, title, namespace, services, update, state: worst.state,
    isOpen: opened.get(id) ?? services.some(isCurrent),
    hasEvidence: services.some(({ hasEvidence }) => hasEvidence),
    problem: worst.problem ?? services.find(({ problem }) => problem)?.problem,
    restarts: services.every(({ restarts }) => restarts == null) ? null : sum(services.map(({ restarts }) => restarts ?? 0)),
    links: [...new Set(services.flatMap(({ links }) => links))],
  };
}

/** A cell of an app's row. */
function fact(name, [state, value, label]) {
  return element("span", { class: `fact ${name} ${state} ${value ? "" : "none"}` }, value || "–", label && element("small", {}, label));
}

/** The project or release of a workload. A server of an earlier release sends none. */
const titleOf = ({ app, name }) => app ?? name;

/** The workloads of each app, in the order of their first. */
function byApp(workloads) {
  const groups = new Map();
  for (const workload of workloads) {
    const id = `${workload.namespace}/${titleOf(workload)}`;
    groups.set(id, [...(groups.get(id) ?? []), workload]);
  }
  return [...groups.values()];
}

/** Without a health check or an answer, it is only known that the containers run. */
const stateName = ({ state, hasEvidence }) => (state === "up" && !hasEvidence ? "running" : state);

const STATE_HINTS = {
  up: "Its health check passes, or its web port responds.",
  running: "Its containers run. No health check or web port shows whether it works.",
};

/** The row of an app or a service. `heading` is what a click on the row activates, and `note` follows the links. */
function row(item, className, heading, note) {
  const { links, state, restarts, problem, update } = item;
  const link = (url) => element("a", { class: "open", href: url, target: "_blank", rel: "noreferrer" }, url.replace(/^https?:\/\/|\/$/g, ""));
  return element("li", { class: `${APP_STATES[state]} ${className}`.trim() },
    element("span", { class: "pill", title: STATE_HINTS[stateName(item)] }, stateName(item)), heading,
    element("div", { class: "about" }, links.map(link), note,
      update && element("span", { class: "update", title: `Newer: ${update.join(", ")}. "sudo sampan app updates" prints the command.` }, "update available")),
    uptimeBars(item), span("uptime", item.uptime || "–"),
    element("div", { class: "facts" },
      fact("restarts", ["", restarts == null ? "" : `${restarts}`, restarts === 1 ? "restart" : "restarts"]),
      fact("memory", ["", item.memory, "memory"]), fact("storage", item.disk || ["", "", "data"]), fact("backup", item.backup || ["", "", "backup"])),
    problem && element("p", { class: "reason", title: problem.cause }, problem.cause));
}

/** The row of one workload, which leads to its diagnosis. `details` follow the title. */
function serviceRow(service, className, title, ...details) {
  const { image, version, ready, desired } = service;
  const program = image.split("@")[0].split("/").at(-1).split(":")[0];
  const heading = objectLink(service, element("strong", {}, title), span("muted", dotted(...details, ready > 0 && ready < desired && `${ready} of ${desired} ready`)));
  return row(service, className, heading, element("span", { class: "muted version", title: image }, `${program} ${version}`));
}

/** The row of an app, and while it is open, those of its services. */
function appRows(app) {
  const { id, title, name, namespace, services, isOpen } = app;
  const place = namespace !== title && namespace;
  if (services.length === 1) return serviceRow(app, "", title, name !== title && name, place);

  const button = element("button", { type: "button", "aria-expanded": `${isOpen}`, "data-app": id }, element("strong", {}, title), span("muted", place));
  button.addEventListener("click", () => {
    opened.set(id, !isOpen);
    drawApps();
    $("apps").querySelector(`[data-app="${CSS.escape(id)}"]`)?.focus();
  });
  const own = row(app, "", button, span("muted", counted(services.length, "service")));
  return [own, ...(isOpen ? services.map((service) => serviceRow(service, "service", service.name)) : [])];
}

const figure = (label, value, state) => element("div", { class: state }, element("dd", {}, `${value}`), element("dt", {}, label));

function drawSummary(all) {
  const workloads = all.flatMap(({ services }) => services);
  const count = (state) => all.filter((app) => app.state === state).length;
  const are = (number, state) => `${counted(number, "app")} ${number === 1 ? "is" : "are"} ${state}`;
  const worst = ["down", "degraded", "starting", "unknown"].find(count);
  const isAll = count("up") === all.length && all.length > 1;
  const isKnown = overview.complete && areAppsKnown;
  const [state, text] = !isKnown ? ["skipped", "The state of the apps is unknown"]
    : worst ? [APP_STATES[worst], are(count(worst), worst)]
    : count("up") ? ["ok", (isAll ? "All " : "") + are(count("up"), "up")] : ["skipped", "No app is running"];
  const others = overview.problems.length;
  const names = all.filter((app) => app.state === worst).map(({ title }) => title);
  const note = !isKnown ? "" : worst ? names.slice(0, 4).join(", ") + (names.length > 4 ? ` and ${names.length - 4} more` : "")
    : others ? `${counted(others, "problem")} to look at`
    : past.incidents.length ? `The last problem ended ${age(past.incidents[0].to)}` : "";
  draw("headline", [state, text, note], () => [
    element("b", { class: state, "aria-hidden": "true" }, { ok: "✓", skipped: "?" }[state] ?? "!"), element("div", {}, element("strong", {}, text), muted(note))]);

  const recorded = past.apps.filter(({ object }) => workloads.some((app) => isSame(app, object)));
  const totals = [["Up", count("up"), "ok"], ["Degraded", count("degraded"), "unseen"], ["Down", count("down"), "broken"]]
    .map(([label, value, state]) => (isKnown ? [label, value, state] : [label, "?"]));
  totals.push(["Last hour", uptime(recorded.flatMap(({ hour }) => hour ?? [])) || "–"], ["30 days", uptime(recorded.flatMap(({ days }) => days)) || "–"]);
  draw("totals", totals, () => totals.map(([label, value, state]) => figure(label, value, value && state)));
}

/** The chosen workload's own figures, above its diagnosis. */
function drawApp(app) {
  draw("app", app ?? null, () => app && [
    uptimeBars(app, line(span("muted", "30 days ago"), span("muted end", "today")), line(span("muted", "last hour"))),
    element("dl", { class: "figures" },
      figure(`${app.ready} of ${app.desired} ready`, stateName(app), `state ${APP_STATES[app.state]}`), figure("Uptime", app.uptime || "–"), figure("Restarts", app.restarts ?? "–"),
      figure("Memory", app.memory || "–"), app.disk && figure(app.disk[2], app.disk[1]), app.backup && figure("Backup", app.backup[1], app.backup[0])),
  ]);
}

function drawApps() {
  const all = byApp(apps).map(describeApp);
  drawSummary(all);
  drawApp(all.flatMap(({ services }) => services).find(isCurrent));

  const words = $("filter").value.toLowerCase().split(/\s+/);
  const text = (service) => [service.namespace, titleOf(service), service.name, service.image, ...service.links, service.state, stateName(service)].join(" ");
  const matches = ({ services }) => words.every((word) => services.some((service) => text(service).toLowerCase().includes(word)));
  const rank = (app) => Object.keys(APP_STATES).indexOf(app.state);
  const rows = all.filter(matches).sort((app, other) => rank(app) - rank(other));
  draw("apps", [rows, chosen(), areAppsKnown], () => limited(rows, appRows, areAppsKnown && "No apps"));
}

async function refreshApps() {
  const requested = scope;
  const all = await get("apps").catch((error) => error);
  if (requested !== scope) return;
  areAppsKnown = !(all instanceof Error);
  $("apps-error").textContent = areAppsKnown ? "" : unknown(all);
  if (areAppsKnown) apps = all;
  drawApps();
}

function drawCronJobs() {
  $("scheduled").hidden = cronjobs.length === 0;
  if (cronjobs instanceof Error) return drawUnknown("cronjobs", cronjobs);
  const rows = cronjobs.map((job) => ({ ...job, ...verdictOf(job), success: job.lastSuccess ? `succeeded ${age(job.lastSuccess)}` : "no success yet" }));
  rows.sort((job, other) => Boolean(other.problem) - Boolean(job.problem));
  const item = (job) => element("li", { class: APP_STATES[job.state] },
    line(span("dot"), element("a", { href: linkTo(job) }, element("strong", {}, job.name)), span("muted", dotted(job.namespace, job.schedule)),
      span("muted end", dotted(job.state === "stopped" && "suspended", job.active && "running", job.success))),
    job.problem && muted(job.problem.cause));
  draw("cronjobs", rows, () => limited(rows, item));
}

async function refreshCronJobs() {
  const requested = scope;
  const all = await get("cronjobs").catch((error) => error);
  if (requested !== scope) return;
  cronjobs = all;
  drawCronJobs();
}

function incidentRow({ critical, cause, affects, from, to, endedUnseen }) {
  const titles = new Set(affects.map((object) => titleOf(apps.find((app) => isSame(app, object)) ?? object)));
  return element("li", { class: critical ? "broken" : "unseen" },
    line(span("dot"), element("strong", {}, [...titles].join(", ") || "Cluster"),
      span("lasted end", (endedUnseen ? "at least " : "") + lasting(to - from))),
    muted(dotted(date(from, { hour: "2-digit", minute: "2-digit" }), cause)));
}

async function refreshHistory() {
  const requested = scope;
  const response = await get("history", { offset: -60 * new Date().getTimezoneOffset() }).catch((error) => error);
  if (requested !== scope) return;
  const failure = response instanceof Error && unknown(response);
  past = failure ? { apps: [], incidents: [] } : response;

  const { confirmed, now, incidents } = past;
  $("recorded").textContent = failure ? "The history is unknown" : !confirmed ? "Nothing is recorded yet"
    : now - confirmed > MAX_HISTORY_AGE ? `Last recorded ${duration(now - confirmed)} ago` : "";
  draw("incidents", [incidents, failure, apps.map(titleOf)], () => limited(incidents, incidentRow, failure || "None recorded in the last 30 days"));
  drawApps();
}

function graph(title, key, { used, capacity }, format) {
  const history = samples.get(key) ?? [];
  const [start, end] = [history[0]?.time, history.at(-1)?.time];
  const y = ({ share }) => (98 - 96 * Math.min(share, 1)).toFixed(1);
  const points = history.length === 1
    ? `0,${y(history[0])} 100,${y(history[0])}`
    : history.map((one) => `${((100 * (one.time - start)) / (end - start)).toFixed(1)},${y(one)}`).join(" ");
  const amount = used == null ? "no data" : format(used, capacity);
  return element("div", { class: "graph" },
    line(element("strong", {}, title), span("muted end", amount)),
    element("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title}: ${amount}` },
      points && [element("polygon", { points: `0,100 ${points} 100,100` }), element("polyline", { points })]));
}

function disk({ name, available, capacity }) {
  const used = Math.round(100 * (1 - available / capacity));
  return element("div", { class: `line disk ${used >= 95 ? "broken" : used >= 85 ? "unseen" : "ok"}` }, element("strong", {}, name),
    element("svg", { viewBox: "0 0 100 1", preserveAspectRatio: "none", role: "img", "aria-label": `${used} % used` },
      element("polygon", { points: `0,0 ${used},0 ${used},1 0,1` })),
    span("muted", `${size(available)} free of ${size(capacity)}`));
}

function drawNodes() {
  const gib = (bytes) => (bytes / 2 ** 30).toFixed(1);
  const card = ({ name, ready, address, version, cpu, memory, disks, pods }) => {
    const node = { kind: "Node", namespace: "", name };
    const problem = problemOf(node);
    const [state, verdict] = machines.failed ? ["skipped", "unknown"] : !ready ? ["broken", "not ready"] : problem ? [severityClass(problem), problem.severity] : ["ok", "ready"];
    return element("a", { class: state, href: linkTo(node) },
      line(span("dot"), element("strong", {}, name), span("muted", address), span("pill end", verdict)),
      element("div", { class: "graphs" },
        graph("CPU", `${name} cpu`, cpu, (used, all) => `${Math.round((100 * used) / all)} % of ${all}`),
        graph("Memory", `${name} memory`, memory, (used, all) => `${gib(used)}/${gib(all)} GiB`)),
      disks.map(disk),
      element("p", { class: "muted facts" }, dotted(pods == null ? !overview.published && "Pods and disks not seen" : counted(pods, "Pod"), version)));
  };
  const problem = machines.error && muted(machines.failed ? machines.error : `Not seen: ${machines.error}`);
  draw("nodes", [machines, overview.problems, overview.published], () => [...(machines.nodes ?? []).map(card), problem]);
}

function drawMembers(members) {
  $("raft").hidden = !members.length;
  draw("members", members, () => members.map(({ name, leader, voter, responsive, lag }) => {
    const [state, health] = responsive == null ? ["unseen", "unknown"] : responsive ? ["ok", `lag ${lag ?? "unknown"}`] : ["broken", "down"];
    return element("li", { class: `line ${state}` }, span("dot"), element("strong", {}, name),
      span("muted", leader ? "leader" : voter ? "follower" : "learner"), span("muted end", health));
  }));
}

async function refreshCertificates() {
  const requested = scope;
  const hosts = await get("certificates").catch((error) => error);
  if (requested !== scope) return;
  $("tls").hidden = hosts.length === 0;
  if (hosts instanceof Error) return drawUnknown("certificates", hosts);
  draw("certificates", [hosts, new Date().getHours()], () => limited(hosts, ({ host, issuer, state, failed, notAfter, message, routes }) => {
    const until = notAfter && (notAfter > Date.now() / 1000 ? `expires in ${duration(notAfter - Date.now() / 1000)}` : `expired ${age(notAfter)}`);
    const route = routes.find((one) => ["Ingress", "Gateway", "HTTPRoute", "GRPCRoute"].includes(one.kind));
    return element("li", { class: failed ? "broken" : state === "ok" ? "ok" : "unseen" },
      line(span("dot"), element(route ? "a" : "span", { href: route && linkTo(route) }, element("strong", {}, host)),
        span("muted", issuer), span("muted end", dotted(state, until))),
      message && muted(message));
  }));
}

function drawVolumes(volumes) {
  $("backups").hidden = !volumes.length;
  const describe = ({ phase, backup, partial }) => {
    if (!backup) return ["skipped", phase !== "Bound" ? phase : partial ? "backups not seen" : "no backup"];
    const { bytes, time, live, failures } = backup;
    return [failures ? "broken" : live || !time ? "unseen" : "ok",
      dotted(time ? `backed up ${age(time)}` : "no snapshot", bytes != null && size(bytes), live && "live", failures && `${failures} failed`)];
  };
  const item = (volume) => {
    const { namespace, name, capacity, node, backup } = volume;
    const [state, text] = describe(volume);
    return element("li", { class: state },
      line(span("dot"), element("a", { href: linkTo({ kind: "PersistentVolumeClaim", namespace, name }) }, element("strong", {}, volume.title ?? name)),
        span("muted", dotted(namespace, capacity, node && `on ${node}`)), span("muted end", text)),
      backup?.error && muted(backup.error));
  };
  draw("volumes", [volumes, volumes.map(describe)], () => limited(volumes, item));
}

async function refreshPods(object) {
  const [kind, name] = object?.object.split("/") ?? [];
  const node = kind === "Node" && machines.nodes?.find((one) => one.name === name);
  if (!node) return void ($("node").hidden = true);
  const requested = scope;
  const all = await get("pods", { node: name }).catch(unknown);
  if (!isChosen(object) || requested !== scope) return;
  $("node").hidden = false;
  $("system").textContent = dotted(node.version, ...node.system);
  const item = ({ namespace, name, status, restarts, healthy }) => element("li", { class: healthy ? "ok" : "broken" },
    line(span("dot"), element("a", { href: linkTo({ kind: "Pod", namespace, name }) }, element("strong", {}, name)),
      span("muted", namespace), span("muted end", dotted(status, restarts && counted(restarts, "restart")))));
  draw("pods", [all, scope], () => (Array.isArray(all) ? limited(all, item, scope ? `No Pods in ${scope}` : "No Pods") : element("li", {}, muted(all))));
}

async function refreshNodes() {
  machines = await get("nodes").catch((error) => ({
    nodes: machines.nodes, members: machines.members?.map((member) => ({ ...member, responsive: null })), failed: true, error: unknown(error),
  }));
  const time = Date.now();
  for (const node of (!machines.failed && machines.nodes) || []) {
    for (const resource of ["cpu", "memory"]) {
      const { used, capacity } = node[resource];
      const key = `${node.name} ${resource}`;
      const history = (samples.get(key) ?? []).filter((one) => time - one.time < HISTORY_MS);
      samples.set(key, used == null || !capacity ? history : [...history, { time, share: used / capacity }]);
    }
  }
  drawNodes();
  drawMembers(machines.members ?? []);
}

/** Takes back every verdict. The last problems stay, marked as out of date. */
function drawFailure(error) {
  overview = { ...overview, complete: false, apps: [] };
  $("banner").textContent = `${unknown(error)}. What you see is out of date.`;
  Object.assign($("verdict"), { textContent: "Unknown", className: "pill unseen" });
  document.title = "(?) Sampan";
  drawApps();
  drawCronJobs();
}

async function refreshOverview() {
  const requested = scope;
  const response = await get("overview").catch((error) => error);
  if (requested !== scope) return;
  const hasFailed = response instanceof Error;
  $("banner").hidden = !hasFailed;
  document.body.classList.toggle("stale", hasFailed);
  if (hasFailed) return drawFailure(response);

  overview = response;
  const namespaces = [...new Set(["", ...overview.namespaces, overview.namespace])];
  draw("scope", [namespaces, overview.namespace], () => namespaces.map((name) => new Option(name || "All namespaces", name, name === overview.namespace, name === overview.namespace)));
  const count = overview.problems.length;
  $("server").textContent = overview.published ? "" : overview.server;
  $("verdict").textContent = count ? counted(count, "problem") : overview.complete ? "No problems" : "Unknown";
  $("verdict").className = `pill ${count ? severityClass(overview.problems[0]) : overview.complete ? "ok" : "unseen"}`;
  document.title = count ? `(${count}) Sampan` : "Sampan";
  drawProblems();
  drawApps();
  drawCronJobs();
  drawNodes();
  drawVolumes(overview.volumes);
}

function drawWhy(why, { object }) {
  const state = stateOf(why);
  const hop = (one) => element("a", { href: linkTo(one) }, span("muted", `${one.kind} `), element("strong", {}, one.name));
  const path = why.path.length ? why.path.flatMap((one, index) => [index > 0 && span("muted", "→"), hop(one)]) : element("strong", {}, object);
  const step = ({ layer, state }) => element("li", { class: state, title: `${layer}: ${STATES[state][1]}` }, element("b", {}, STATES[state][0]), layer);
  draw("why", [why, object], () => [
    element("div", { class: `line path ${state}` }, path),
    why.chain.length && !why.remark && element("ul", { class: "chain" }, why.chain.map(step)),
    element("p", { class: `cause ${state}` }, why.cause),
    element("ul", { class: "evidence" }, why.evidence.map((text) => element("li", {}, text))),
    command(why.next),
  ]);
}

function duration(seconds) {
  const minutes = Math.max(1, Math.floor(seconds / 60));
  return minutes < 120 ? `${minutes} min` : minutes < 2880 ? `${Math.floor(minutes / 60)} h` : `${Math.floor(minutes / 1440)} days`;
}

/** More exact than `duration`, for what is over. */
function lasting(seconds) {
  const minutes = Math.max(1, Math.round(seconds / 60));
  const [hours, days] = [Math.floor(minutes / 60), Math.floor(minutes / 1440)];
  const parts = days > 1 ? [`${days} days`, hours % 24 && `${hours % 24} h`] : [hours && `${hours} h`, minutes % 60 && `${minutes % 60} min`];
  return parts.filter(Boolean).join(" ");
}

function age(time) {
  const seconds = Date.now() / 1000 - time;
  return seconds < 60 ? "just now" : `${duration(seconds)} ago`;
}

async function refreshEvents(object, names) {
  const namespace = object && (object.namespace || "default");
  const events = await get("events", object ? { namespace, names } : {}).catch((error) => error);
  if (!isChosen(object)) return;
  $("events-title").textContent = object ? "Events" : "Recent events";
  if (events instanceof Error) return drawUnknown("events", events);
  const item = ({ warning, reason, kind, name, count, time, message }) => element("li", { class: warning ? "unseen" : "skipped" },
    line(span("dot"), element("strong", {}, reason), span("muted", `${kind} ${name}`), span("muted end", (count > 1 ? `×${count} · ` : "") + age(time))),
    element("p", {}, message));
  draw("events", [events, events.map((one) => age(one.time))], () => (events.length ? events.map(item) : element("li", {}, muted("No events"))));
}

async function refreshLog() {
  const object = chosen();
  const request = () => JSON.stringify([chosen(), $("container").value, $("previous").checked]);
  const requested = request();
  const [pod, container] = $("container").value.split("/");
  if (!object || !container) return;
  const labels = pods.find((one) => one.name === pod)?.labels ?? {};
  draw("labels", labels, () => Object.entries(labels).map((pair) => pair.join("=")).join("  ·  "));
  const parameters = { object: `pod/${pod}`, namespace: object.namespace, container, previous: $("previous").checked };
  const text = await get("log", parameters).catch(unknown);
  if (requested !== request()) return;
  const log = $("log");
  const follows = log.scrollTop + log.clientHeight >= log.scrollHeight - 4;
  // Colour codes would show as noise.
  draw("log", text, () => text.replace(/\x1b\[[0-9;]*[A-Za-z]/g, "") || "The log is empty");
  if (follows) log.scrollTop = log.scrollHeight;
}

async function refreshDetail() {
  const object = chosen();
  $("subject").textContent = object?.object.replace("/", " ") ?? "";
  const why = object && (await get("why", object).catch((error) => error));
  if (!isChosen(object)) return;
  if (!why || why instanceof Error) {
    draw("why", why?.message ?? "", () => why && muted(unknown(why)));
    $("logs").hidden = $("node").hidden = true;
    return why ? undefined : refreshEvents(null);
  }
  drawWhy(why, object);
  pods = why.pods;
  const containers = overview.published ? [] : pods.flatMap((pod) => pod.containers.map((name) => `${pod.name}/${name}`));
  const selected = $("container").value;
  draw("container", containers, () => containers.map((name) => element("option", { selected: name === selected && "true" }, name)));
  $("logs").hidden = !containers.length;
  const names = [object.object.split("/")[1], ...[...why.path, ...pods].map((one) => one.name)];
  await Promise.all([refreshEvents(object, names), refreshLog(), refreshPods(object)]);
}

/** Each part shows the failure of its own request. */
async function refreshAll() {
  const parts = [refreshNodes(), refreshApps(), refreshCronJobs(), refreshHistory(), refreshCertificates(), refreshOverview().then(refreshDetail)];
  await Promise.all(parts.map((part) => part.catch(reportError)));
}

async function refresh() {
  if (!document.hidden) await refreshAll();
  setTimeout(refresh, document.hidden ? 500 : overview.published ? PUBLISHED_INTERVAL_MS : INTERVAL_MS);
}

$("filter").addEventListener("input", drawApps);
$("scope").addEventListener("change", () => {
  scope = $("scope").value;
  history.replaceState(null, "", `/?${new URLSearchParams({ scope })}`);
  refreshAll();
});
$("verdict").addEventListener("click", () => $("trouble").scrollIntoView());
$("container").addEventListener("change", refreshLog);
$("previous").addEventListener("change", refreshLog);
$("theme").addEventListener("click", () => {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  dataset.theme = localStorage.theme = isDark ? "light" : "dark";
});
addEventListener("hashchange", async () => {
  document.body.classList.toggle("chosen", Boolean(chosen()));
  drawProblems();
  drawApps();
  draw("why", null, () => muted("Checking…"));
  scrollTo({ top: 0 });
  await refreshDetail();
});
// A phone that is taken out of the pocket must not show the past as the present.
document.addEventListener("visibilitychange", () => {
  document.body.classList.add("stale");
  if (!document.hidden) refreshAll();
});
document.body.classList.toggle("chosen", Boolean(chosen()));
if (localStorage.theme) document.documentElement.dataset.theme = localStorage.theme;
refresh();
