// The dashboard. It polls overview.json, whose size does not depend on the number of volumes.
// Text from the cluster always becomes a text node, never markup.
"use strict";

const POLL_MS = 2000;
const POLL_MS_MAX = 20000;
// A metad that accepts the connection and then hangs counts as down after this time.
const TIMEOUT_MS = 6000;
const VOLUME_LIST_MS = 60000;
const ROWS_MAX = 200;
const GRAPH_MS = 300000;
// A hidden tab polls once a minute. A graph has a gap where two samples are further apart.
const GRAPH_GAP_MS = 75000;

const TONES = {
  good: ["healthy", "online", "leader", "follower", "complete", "in sync", "on"],
  warn: ["degraded", "suspect", "unknown", "cordoned", "draining", "maintenance", "opening", "candidate", "learner",
    "waiting", "pending", "paused", "out of sync", "not created", "stuck", "late", "off", "partial", "no backup", "problem", "not usable"],
  bad: ["unavailable", "offline", "faulted", "failed", "unreachable", "full"],
};
const HEALTH = ["unavailable", "degraded", "healthy"];
const HEADLINES = { ok: "The cluster is healthy", attention: "The cluster needs attention", critical: "The cluster has critical problems" };

// actions.js replaces these when `ubsctl serve` serves the page.
const hooks = {
  server: "metad",
  headers: () => ({}),
  onUnauthorized: () => {},
  // Returns the buttons for a kind of object.
  buttons: null,
  storedBackups: () => null,
};

// Formatting

const size = (bytes) => {
  if (bytes == null) return null;
  let unit = 0;
  for (; bytes >= 1024 && unit < 6; unit++) bytes /= 1024;
  return `${+bytes.toFixed(1)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][unit]}`;
};
const duration = (seconds) => {
  if (seconds == null) return null;
  const [length, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([n]) => seconds >= n) ?? [1, "s"];
  return `${+(seconds / length).toFixed(1)} ${unit}`;
};
const bandwidth = (bytes) => `${size(bytes)}/s`;
const latency = (micros) => (micros ? `${+(micros / 1000).toFixed(2)} ms` : null);
const time = (ms) => (ms ? new Date(ms).toLocaleString() : null);
const percent = (part, whole) => (whole ? Math.floor((100 * part) / whole) : 0);
const sum = (items, of) => items.reduce((total, item) => total + (of(item) ?? 0), 0);
const labels = (map) => Object.entries(map).map((pair) => pair.join("=")).join(", ");
const byName = new Intl.Collator(undefined, { numeric: true }).compare;
const tone = (word) => Object.keys(TONES).find((key) => TONES[key].includes(word)) ?? "";

// Elements

const at = (id) => document.getElementById(id);

// `name` is a tag with optional classes, such as "span.pill.good".
const element = (name, ...children) => {
  const [tag, ...classes] = name.split(".");
  const made = document.createElement(tag);
  made.className = classes.join(" ").trim();
  made.append(...children.flat(Infinity).filter((child) => child != null && child !== false && child !== ""));
  return made;
};
const link = (href, text) => Object.assign(element("a", text), { href });
const volumeLink = (id, name) => link(`#volume/${id}`, name);
const pills = (state) => String(state).split(",").map((word) => element(`span.pill.${tone(word)}`, word));
const withCode = (text) => text.split("`").map((part, i) => (i % 2 ? element("code", part) : part));
const orDash = (value) => (value == null || value === "" ? element("span.faint", "–") : value);
const note = (text) => text && element("small", withCode(text));

// `segments` are pairs of an amount and a tone.
const bar = (whole, ...segments) => element("div.bar", segments.filter(([amount]) => amount > 0).map(([amount, kind]) => {
  const segment = element(`span.${kind}`);
  segment.style.width = `${Math.min(100, (100 * amount) / whole)}%`;
  return segment;
}));
const progress = (done, total) => [bar(total, [done, ""]), note(total ? `${size(done)} of ${size(total)}` : "")];

// A column is a heading, a function that returns the cell, and optionally a class.
const table = (columns, items, empty) => {
  if (items.length === 0) return element("p.faint", empty);
  const head = element("tr", columns.map(([heading, , kind = ""]) => element(`th.${kind}`, heading)));
  const row = (item) => element("tr", columns.map(([, cell, kind = ""]) => element(`td.${kind}`, orDash(cell(item)))));
  const rest = items.length > ROWS_MAX && element("p.faint", `Showing the first ${ROWS_MAX} of ${items.length}.`);
  return [element("table", element("thead", head), element("tbody", items.slice(0, ROWS_MAX).map(row))), rest];
};
const card = (title, aside, ...body) => element("section", element("h2", title, aside != null && element("small", aside)), body);
const tile = (title, figure, unit, meter, detail) =>
  element("section", element("h2", title), element("p", element("strong", figure), ` ${unit}`), meter, note(detail));

const buttons = (kind, ...subject) => hooks.buttons && element("div.actions", hooks.buttons[kind](...subject));
const actionColumn = (cell) => (hooks.buttons ? [["Actions", cell]] : []);

// Tables that several views share

const fillTone = (fill, cluster) => (fill >= 97 ? "bad" : fill >= cluster.highWaterPercent ? "warn" : "");
const usage = (store, cluster) => {
  if (store.usedBytes == null || !store.state.startsWith("online")) return [bar(1), note(`${size(store.sizeBytes)}, usage unknown`)];
  const fill = percent(store.usedBytes, store.sizeBytes);
  return [bar(100, [store.usedBytes && Math.max(fill, 0.1), fillTone(fill, cluster)]),
    note(`${size(store.usedBytes)} of ${size(store.sizeBytes)} (${fill} %)`)];
};
const poolNote = (item) => note(item?.changingPool ? `moving to pool ${item.pool}` : item?.pool && item.pool !== "default" && `pool ${item.pool}`);
const device = (store) => store?.path && [element("code", store.path), note(store.serial && `serial ${store.serial}`), note(store.note)];

const backupAge = ({ backup, isView }) => {
  if (!backup) return isView ? null : pills("no backup");
  return [`${duration(backup.ageSeconds)} ago `, backup.late && pills("late"), backup.problem && pills("problem"), note(backup.idle && "no writes since")];
};

const volumeTable = (volumes, empty) => table([
  ["Name", (v) => [volumeLink(v.id, v.name), poolNote(v)]],
  ["Health", (v) => pills(v.overallHealth)],
  ["Replicas", (v) => `${v.replicasAvailable}/${v.replicas}${v.s3Replica ? "+S3" : ""}`],
  ["Size", (v) => size(v.sizeBytes), "number"],
  ["State", (v) => v.state],
  ["Host", (v) => v.attachedOn || v.desiredOn],
  ["Newest backup", backupAge],
  ["Reason", (v) => v.healthReason, "text"],
], volumes, empty);

const moveTable = (moves) => table([
  ["Volume", (m) => volumeLink(m.volumeId, m.volume)],
  ["From", (m) => m.fromName],
  ["To", (m) => m.toName],
  ["State", (m) => pills(m.state)],
  ["Copied", (m) => progress(m.copiedBytes, m.totalBytes), "meter"],
  ["Time left", (m) => duration(m.etaSeconds)],
  ["Note", (m) => m.note && withCode(m.note), "text"],
], moves, "No replica is moving.");

const resilverCard = (resilvers) => resilvers.length > 0 && card("Resilvers", resilvers.length, table([
  ["Volume", (r) => volumeLink(r.volumeId, r.volume)],
  ["To", (r) => r.storeName],
  ["Copied", (r) => progress(r.doneBytes, r.totalBytes), "meter"],
  ["Rate", (r) => bandwidth(r.bytesPerSecond), "number"],
  ["Time left", (r) => duration(r.etaSeconds)],
], resilvers));

const memberCard = (members) => card("metad members", members.length, table([
  ["Id", (m) => m.id],
  ["Address", (m) => m.address],
  ["Role", (m) => pills(m.role)],
  ["Version", (m) => m.version],
  ["Note", (m) => m.note, "text"],
], members));

const eventCard = (events) => card("Recent events", null, table([
  ["Time", (e) => time(e.atUnixMs), "narrow"],
  ["Event", (e) => withCode(e.text), "text"],
], events, "No recent events."));

// Rates and their graphs

// The samples of the last minutes, oldest first. `rates` has the key "cluster", and the ID of each volume in that poll.
let samples = [];

const recordSample = ({ overview, detail, failure }) => {
  const [now, rates] = [Date.now(), {}];
  if (!failure) {
    rates.cluster = overview.io.total;
    for (const volume of overview.io.busiest) rates[volume.id] = volume.rates;
    if (detail?.body.volume) rates[detail.body.volume.id] = detail.body.rates;
  }
  samples = [...samples.filter((s) => s.at <= now && now - s.at <= GRAPH_MS), { at: now, rates }];
};

// `measure` completes the names of two rates, such as readIops and writeIops.
const graph = (key, title, measure, format) => {
  const kinds = ["read", "write"];
  const value = (sample, kind) => sample?.rates[key]?.[kind + measure];
  const peak = Math.max(0, ...samples.flatMap((sample) => kinds.map((kind) => value(sample, kind) ?? 0)));
  const newest = samples.at(-1);
  const line = (kind) => samples.map((sample, i) => {
    if (value(sample, kind) == null) return "";
    const point = `${100 - (100 * (newest.at - sample.at)) / GRAPH_MS} ${100 - (100 * value(sample, kind)) / (peak || 1)}`;
    const continues = value(samples[i - 1], kind) != null && sample.at - samples[i - 1].at < GRAPH_GAP_MS;
    return continues ? `L${point}` : `M${point}h0`;
  }).join("");
  const plot = at("graph").content.firstElementChild.cloneNode(true);
  plot.ariaLabel = `Graph of ${title}`;
  for (const kind of kinds) plot.querySelector(`.${kind}`).setAttribute("d", line(kind));
  const current = (kind) => element(`span.${kind}`, `${kind} `, value(newest, kind) == null ? "–" : format(value(newest, kind)));
  return element("div",
    element("p", element("b", title), kinds.map(current), note(`peak ${format(peak)}`)),
    plot,
    element("p", note(`−${duration(GRAPH_MS / 1000)}`), note("now")));
};

const ioCard = (key, aside, volumes, empty) => card("IO", aside,
  element("div.graphs", graph(key, "IOPS", "Iops", String), graph(key, "Bandwidth", "BytesPerSecond", bandwidth)),
  table([
    ["Volume", (v) => volumeLink(v.id, v.name)],
    ["Host", (v) => v.attachedOn],
    ["Read IOPS", (v) => v.rates.readIops, "number"],
    ["Write IOPS", (v) => v.rates.writeIops, "number"],
    ["Read", (v) => bandwidth(v.rates.readBytesPerSecond), "number"],
    ["Write", (v) => bandwidth(v.rates.writeBytesPerSecond), "number"],
    ["Mean latency", (v) => latency(v.rates.meanLatencyMicros), "number"],
    ["Throttled", (v) => `${v.rates.throttledPercent} %`, "number"],
  ], volumes, empty));

// The overview

const poolCard = ({ cluster, pools }) => pools.length > 1 && card("Pools", pools.length, table([
  ["Name", (p) => element("b", p.name)],
  ["Stores", (p) => p.stores, "number"],
  ["Servers", (p) => p.servers, "number"],
  ["Used or reserved on online stores", ({ takenBytes, onlineBytes }) => {
    const fill = percent(takenBytes, onlineBytes);
    return [bar(onlineBytes, [takenBytes, fillTone(fill, cluster)]), note(`${size(takenBytes)} of ${size(onlineBytes)} (${fill} %)`)];
  }, "meter"],
  ["Provisioned", (p) => size(p.provisionedBytes), "number"],
  ["More data that fits", (p) => [size(p.freeDataBytes), note(`replicas: ${p.freeDataReplicas}`)], "number"],
], pools));

const tiles = ({ cluster, servers, stores, pools, volumes, members }) => {
  const serversThatAre = (liveness) => servers.filter((s) => s.liveness === liveness).length;
  const [online, offline] = [serversThatAre("online"), serversThatAre("offline")];
  const serving = stores.filter((s) => s.state.startsWith("online"));
  const [used, capacity] = [sum(serving, (s) => s.usedBytes), sum(serving, (s) => s.sizeBytes)];
  const total = sum(HEALTH, (health) => volumes[health]);
  const answering = members.filter((m) => m.role !== "unreachable").length;
  return element("div.tiles",
    tile("Servers", online, `of ${servers.length} online`,
      bar(servers.length, [online, "good"], [servers.length - online - offline, "warn"], [offline, "bad"]),
      `${serving.length} of ${stores.length} stores online`),
    tile("Volumes", volumes.healthy, `of ${total} healthy`,
      bar(total, [volumes.healthy, "good"], [volumes.degraded, "warn"], [volumes.unavailable, "bad"]),
      `${volumes.degraded} degraded, ${volumes.unavailable} unavailable`),
    tile("Capacity of online stores", size(used), `of ${size(capacity)} used`,
      bar(capacity, [used, fillTone(percent(used, capacity), cluster)]),
      `${size(sum(serving, (s) => s.promisedBytes))} provisioned, including replicas; ${size(sum(pools, (p) => p.freeDataBytes))} more data fits`),
    tile("metad", answering, `of ${members.length} members answer`,
      bar(members.length, [answering, "good"], [members.length - answering, "bad"]),
      state.failure ? "the leader is unknown" : `member ${cluster.leader} is the leader`));
};

// One row for each store, or for a server without stores. Servers with problems come first.
const serverCard = ({ cluster, servers, stores }) => {
  const storesOf = (server) => stores.filter((store) => store.server === server.name);
  const isWell = (server) => server.liveness === "online" && storesOf(server).every((s) => s.state.startsWith("online"));
  const rows = servers.toSorted((a, b) => isWell(a) - isWell(b) || byName(a.name, b.name)).flatMap((server) => {
    const own = storesOf(server);
    return own.length ? own.map((store, i) => ({ server: i === 0 ? server : null, store })) : [{ server }];
  });
  return card("Servers", servers.length, table([
    ["Server", ({ server }) => (server ? [element("b", server.name), note([server.address, labels(server.labels)].filter(Boolean).join(" · "))] : [])],
    ["State", ({ server }) => (server ? pills(server.state) : [])],
    ...actionColumn(({ server }) => (server ? buttons("server", server) : [])),
    ["Store", ({ store }) => store && [`store-${store.id} `, pills(store.state), poolNote(store)]],
    ["Device", ({ store }) => device(store) || note(store?.note), "text"],
    ["Used", ({ store }) => store && usage(store, cluster), "meter"],
    ["Provisioned", ({ store }) => size(store?.promisedBytes), "number"],
  ], rows, "No server has registered yet."));
};

const protectionCard = ({ backedUp, oldest, withoutBackup, firstWithoutBackup, metadata, metadataNote }) => {
  const unlisted = withoutBackup - firstWithoutBackup.length;
  const names = firstWithoutBackup.map((v, i) => [i > 0 && ", ", volumeLink(v.id, v.name)]);
  return card("Backups", `${backedUp} of ${backedUp + withoutBackup} volumes have one`,
    bar(backedUp + withoutBackup, [backedUp, "good"], [withoutBackup, "warn"]),
    element("p.more", element("b", "Metadata backups: "), pills(metadata), note(metadataNote)),
    withoutBackup > 0 && element("p.more", element("b", "Without a backup: "), names, unlisted > 0 && [" and ", link("#volumes", `${unlisted} more`)]),
    backedUp > 0 && element("div.more", table([
      ["Volume, oldest backup first", (v) => volumeLink(v.id, v.name)],
      ["Newest backup", backupAge],
      ["Bucket", (v) => v.backup.bucket],
    ], oldest)));
};

const overviewView = (overview) => {
  const { volumes, moves, movesTotal, resilvers, hosts, members, events, io } = overview;
  const total = sum(HEALTH, (health) => volumes[health]);
  const rest = total > volumes.worst.length && element("p.more", link("#volumes", `Show all ${total} volumes`));
  const hostState = (h) => (h.standard ? "standard" : h.liveness);
  return [
    tiles(overview),
    poolCard(overview),
    serverCard(overview),
    ioCard("cluster", io.unreported ? `attached volumes without a report: ${io.unreported}` : null, io.busiest, "No host reports any IO."),
    resilverCard(resilvers),
    movesTotal > 0 && card("Moves", movesTotal, moveTable(moves)),
    card("Volumes", total, buttons("volumes"), volumeTable(volumes.worst, "There are no volumes."), rest),
    protectionCard(overview.protection),
    element("div.pair", memberCard(members), card("Hosts", hosts.length, table([
      ["Name", (h) => h.name],
      ["State", (h) => pills(hostState(h))],
      ["Volumes", (h) => h.volumes, "number"],
    ], hosts, "No host is registered."))),
    eventCard(events),
  ];
};

// The list of volumes, and the page of one volume

const volumeListView = ({ volumes, trash }) => {
  const wanted = at("filter").value.trim().toLowerCase();
  const text = (v) => [v.name, v.id, v.overallHealth, v.state, v.attachedOn, v.pool, labels(v.labels), v.backup || v.isView ? "" : "no backup"].join(" ").toLowerCase();
  const shown = volumes.filter((v) => text(v).includes(wanted))
    .sort((a, b) => HEALTH.indexOf(a.overallHealth) - HEALTH.indexOf(b.overallHealth) || byName(a.name, b.name));
  const deleted = trash.filter((v) => `${v.name} ${v.id}`.toLowerCase().includes(wanted)).sort((a, b) => byName(a.name, b.name));
  return [
    card("Volumes", wanted ? `${shown.length} of ${volumes.length}` : volumes.length, buttons("volumes"), volumeTable(shown, "No volume matches.")),
    deleted.length > 0 && card("Trash", deleted.length, table([
      ["Name", (v) => [volumeLink(v.id, v.name), note(v.id)], "name"],
      ...actionColumn((v) => buttons("restorable", v)),
      ["Size", (v) => size(v.sizeBytes), "number"],
      ["Kept until", (v) => time(v.keptUntilUnixMs) ?? "its last snapshot is deleted"],
    ], deleted)),
  ];
};

const s3Facts = (s3) => (s3 ? [
  ["S3 replica", `${s3.state} (bucket ${s3.bucket})`],
  ["S3 local data", `${size(s3.localBytes)} (${size(s3.reservedBytes)} reserved)`],
  ["S3 backup", time(s3.backupUnixMs) || "none yet"],
  ["S3 problem", s3.problem],
] : []);

const volumeFacts = (v) => element("dl", [
  ["Replicas available", v.overallHealth && `${v.replicasAvailable} of ${v.replicas}${v.s3Replica ? " full" : ""} (IO needs ${v.minInSync}${v.s3Replica && v.minInSync === 1 ? ", or the S3 replica" : ""})`],
  ...s3Facts(v.s3Replica),
  ["Size", size(v.sizeBytes) + (v.growingToBytes ? `, growing to ${size(v.growingToBytes)}` : "")],
  ["State", v.state],
  ["Host", v.attachedOn || v.desiredOn],
  ["Device", v.device],
  ["Pool", v.changingPool ? `moving to ${v.pool}` : v.pool],
  ["IOPS limit", v.iopsMax],
  ["Bandwidth limit", v.bytesPerSecondMax && bandwidth(v.bytesPerSecondMax)],
  ["Failure domain", v.domain],
  ["Sector size", `${v.sectorSize} bytes`],
  ["Labels", labels(v.labels)],
  ["Clone of", v.cloneOf],
  ["View of", v.shows],
  ["Rolling back to", v.rollsBackTo],
  ["Restoring from", v.restoresFrom],
  ["In the trash until", time(v.keptUntilUnixMs)],
  ["Note", v.note],
].filter(([, value]) => value).map(([name, value]) => element("div", element("dt", name), element("dd", value))));

const sliceState = (s) => {
  const sync = s.joining ? "joining" : !s.confirmed ? "not created" : s.inSync ? "in sync" : "out of sync";
  // A replica that does not answer is not green, even if it was in sync when it last did.
  const main = sync === "in sync" && s.serverLiveness !== "online" ? "last seen in sync" : sync;
  return [main, main === "in sync" && !s.usable && "not usable", s.leaving && "leaving", s.full && "full"].filter(Boolean).join(",");
};

const volumeView = ({ volume, isRestorable, rates, snapshots, backups, schedules, moves, resilvers, events }, overview) => {
  if (!volume) return [card("Unknown volume", null, element("p", "This volume does not exist any more. ", link("#volumes", "Show all volumes")))];
  const storeOf = (slice) => overview.stores.find((store) => store.id === slice.store);
  const fullSlices = volume.slices.filter((s) => !s.s3).length;
  const spread = fullSlices > volume.replicas && `${volume.replicas} replicas of each shard, spread over ${fullSlices} slices`;
  return [
    element("section", element("h2.title", volume.name, volume.overallHealth && pills(volume.overallHealth), note(volume.healthReason)),
      volume.phase !== "deleting" && buttons(isRestorable ? "deleted" : "volume", volume), volumeFacts(volume), element("p.more", note(volume.id))),
    volume.attachedOn && ioCard(volume.id, null, rates ? [{ ...volume, rates }] : [], "Its host does not report."),
    card("Replicas", spread || null, table([
      ["Server", (s) => [element("b", s.server), note(s.address)]],
      ["Store", (s) => [`store-${s.store} `, pills(storeOf(s)?.state ?? s.serverLiveness), poolNote(storeOf(s))]],
      ["Replica", (s) => [pills(sliceState(s)), note(s.s3 && "S3 gateway")]],
      ["Device", (s) => device(storeOf(s)), "text"],
      ["Store usage", (s) => storeOf(s) && usage(storeOf(s), overview.cluster), "meter"],
    ], volume.slices, "The volume has no replicas left.")),
    resilverCard(resilvers),
    card("Moves", null, moveTable(moves)),
    card("Snapshots", snapshots.length, table([
      ["Name", (s) => s.name, "name"],
      ...actionColumn((s) => buttons("snapshot", s, volume)),
      ["State", (s) => pills(s.state)],
      ["Created", (s) => time(s.createdUnixMs)],
      ["Owner", (s) => s.owner],
    ], snapshots.toReversed(), "The volume has no snapshots.")),
    card("Backups and schedules", null, !isRestorable && buttons("backups", volume),
      backups.length + schedules.length === 0 && element("p.faint", "The volume has no backups."),
      backups.length > 0 && table([
        ["Bucket", (b) => b.bucket],
        ["Schedule", (b) => b.everySeconds > 0 ? `every ${duration(b.everySeconds)}` : null],
        ["Last backup", (b) => [time(b.lastUnixMs) ?? "none yet", " ", b.late && pills("late")]],
      ], backups),
      schedules.length > 0 && table([
        ["Schedule", (s) => [s.name, " ", s.paused && pills("paused")], "name"],
        ...actionColumn((s) => buttons("schedule", s)),
        ["Makes", (s) => s.action],
        ["Last success", (s) => [time(s.succeededUnixMs) ?? "none yet", " ", s.late && pills("late")]],
        ["Last failure", (s) => s.failure && withCode(s.failure), "text"],
      ], schedules)),
    hooks.storedBackups(volume, schedules, backups),
    eventCard(events),
  ];
};

// Polling

// `detail` is the document of the volume list or of one volume. `failure` is set while metad does not answer.
const state = { overview: null, detail: null, failure: null, updated: null };

const detailPath = () => {
  const volume = /^#volume\/([0-9a-f-]{36})$/.exec(location.hash);
  if (volume) return `volume/${volume[1]}.json`;
  return location.hash === "#volumes" ? "volumes.json" : null;
};

const showBanner = () => {
  const { overview, failure, updated } = state;
  if (!overview && !failure) return;
  const level = failure ? failure.level ?? "critical" : overview.level;
  const since = updated ? `The data below is from ${updated.toLocaleTimeString()} and may be wrong. ` : "";
  const problems = failure ? [{ text: failure.message, remedy: `${since}Run \`ubsctl status\` for details.` }] : overview.problems;
  const items = problems.map((p) => element("li", element("b", withCode(p.text)), element("br"), withCode(p.remedy)));
  const unlisted = failure ? 0 : overview.problemsTotal - problems.length;
  if (unlisted > 0) items.push(element("li", withCode(`and ${unlisted} more, which \`ubsctl status\` lists`)));
  const banner = element("div", element("h2", failure ? failure.headline : HEADLINES[level]), items.length > 0 && element("ul", items));
  // Screen readers announce each change of this element.
  if (banner.textContent !== at("banner").textContent) at("banner").replaceChildren(...banner.children);
  at("banner").dataset.level = level;
  document.body.classList.toggle("stale", failure != null);
  const name = overview?.cluster.name ?? "ublkstor";
  at("name").textContent = name;
  document.title = `${{ ok: "", attention: "[attention] ", critical: "[CRITICAL] " }[level]}${name} – dashboard`;
  at("updated").textContent = updated ? `Updated ${updated.toLocaleTimeString()}` : "";
};

const showView = () => {
  const { overview, detail, failure } = state;
  const path = detailPath();
  at("search").hidden = path !== "volumes.json";
  at("nav-overview").ariaCurrent = String(!path);
  at("nav-volumes").ariaCurrent = String(path != null);
  let parts = [];
  if (overview && !path) parts = overviewView({ ...overview, members: failure?.members ?? overview.members });
  else if (overview && detail?.path === path) parts = (path === "volumes.json" ? volumeListView : volumeView)(detail.body, overview);
  else if (failure?.members) parts = [memberCard(failure.members)];
  // Wide tables keep their scroll position, and the keyboard keeps its place.
  const cards = () => [...at("view").querySelectorAll("section")];
  const scrolled = cards().map((section) => section.scrollLeft);
  const restoreFocus = rememberFocus();
  at("view").replaceChildren(...parts.filter(Boolean));
  cards().forEach((section, i) => { if (scrolled[i]) section.scrollLeft = scrolled[i]; });
  restoreFocus();
};

// Returns a function that focuses the successor of the element that has the focus now.
const rememberFocus = () => {
  const focused = document.activeElement;
  if (!at("view").contains(focused) || focused === at("view")) return () => {};
  const key = (it) => [it.tagName, it.closest("section").firstChild.firstChild.textContent, it.dataset.key ?? it.getAttribute("href")].join();
  const wanted = key(focused);
  const alike = () => [...at("view").querySelectorAll("a, button, section")].filter((it) => key(it) === wanted);
  const index = alike().indexOf(focused);
  return () => (alike()[index] ?? at("view")).focus({ preventScroll: true });
};

const get = async (path) => {
  const answer = await fetch(path, { cache: "no-store", headers: hooks.headers(), signal: AbortSignal.timeout(TIMEOUT_MS) });
  const body = await answer.json();
  if (!answer.ok) throw Object.assign(new Error(body.message), { ...body, status: answer.status });
  return body;
};

// The list of all volumes is fetched only while it is shown: once a minute, and when the health counts change.
const refreshDetail = async () => {
  const path = detailPath();
  if (!path || !state.overview) return;
  const counts = HEALTH.map((health) => state.overview.volumes[health]).join();
  const { detail } = state;
  const isFresh = detail?.path === path && detail.counts === counts && Date.now() - detail.fetched < VOLUME_LIST_MS;
  if (path === "volumes.json" && isFresh) return;
  const body = await get(path);
  if (path === detailPath()) state.detail = { path, body, counts, fetched: Date.now() };
};

const describe = (error) => {
  if (error.pending) return { headline: "The health of the cluster is not known yet", message: `${error.message}.`, level: "attention" };
  if (error.status === 401) {
    hooks.onUnauthorized();
    return { headline: "The dashboard needs its token", message: `${error.message}.`, level: "attention" };
  }
  if (error.forbidden) return { headline: "The request was refused", message: `${error.message}.` };
  if (error.status && !error.members) return { headline: "metad does not answer", message: `${error.message}.` };
  if (!error.members) return { headline: `${hooks.server} does not answer`, message: `No answer from ${location.host}.` };
  const silent = error.members.filter((m) => m.role === "unreachable").map((m) => m.address);
  const message = silent.length ? `Members that do not answer: ${silent.join(", ")}.` : `${error.message}.`;
  return { headline: "metad has no working leader", message, members: error.members };
};

let timer;
let newestPoll = 0;
const poll = async () => {
  clearTimeout(timer);
  const [id, began] = [++newestPoll, performance.now()];
  try {
    const overview = await get("overview.json");
    if (id !== newestPoll) return;
    Object.assign(state, { overview, updated: new Date() });
    await refreshDetail();
    state.failure = null;
  } catch (error) {
    if (id === newestPoll) state.failure = describe(error);
  }
  if (id !== newestPoll) return;
  // A large cluster takes longer to answer, and is asked less often.
  const pause = state.failure ? POLL_MS : Math.min(POLL_MS_MAX, Math.max(POLL_MS, 10 * (performance.now() - began)));
  timer = setTimeout(poll, pause);
  recordSample(state);
  showBanner();
  // Redrawing would clear the text that the operator is selecting, lose a click, or remove the button that opened a dialog.
  const isSelecting = at("view").contains(getSelection().anchorNode) && !getSelection().isCollapsed;
  if (!isSelecting && !document.querySelector("#view :is(a, button):active:hover, dialog[open]")) showView();
};

at("filter").addEventListener("input", showView);
addEventListener("hashchange", () => {
  state.detail = null;
  showView();
  poll();
});
// Browsers slow down the timers of hidden tabs.
document.addEventListener("visibilitychange", () => document.hidden || poll());
addEventListener("DOMContentLoaded", poll);
