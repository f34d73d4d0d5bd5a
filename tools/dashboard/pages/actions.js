// The actions of the dashboard. Each is a dialog that sends one request to the HTTP API, and shows the equivalent command.
// Only `ubsctl serve` serves this file. It uses the functions of page.js.
"use strict";

const REQUEST_TIMEOUT_MS = 70000;
const STORED_BACKUPS_MS = 60000;
const NOTICE_MS = 30000;
const BLOCK_BYTES = 4096;
const SECONDS = { m: 60, h: 3600, d: 86400 };

// The token

// The token is no cookie, so that no other site can make the browser send it.
const takeTokenFromLink = () => {
  const given = /^#token=(.+)$/.exec(location.hash);
  if (!given) return;
  sessionStorage.setItem("token", given[1]);
  history.replaceState(null, "", location.pathname);
  document.querySelector("dialog")?.close();
};
takeTokenFromLink();
addEventListener("hashchange", takeTokenFromLink, { capture: true });

hooks.server = "ubsctl serve";
hooks.headers = (token = sessionStorage.getItem("token")) => (token ? { Authorization: `Bearer ${token}` } : {});
hooks.onUnauthorized = () => document.querySelector("dialog[open]") || ask({
  title: "Sign in",
  text: "Enter the token of `ubsctl serve`, or open the link that it has printed. This tab keeps it until you close it.",
  fields: [{ name: "token", label: "Token", type: "password" }],
  send: async ({ token }) => {
    if (!/^[!-~]+$/.test(token)) throw new Error("the token is wrong; it has only ASCII characters, and no spaces");
    // Any other error is the cluster's, which the banner reports.
    await call("GET", "overview.json", undefined, hooks.headers(token)).catch((error) => {
      if (error.status === 401) throw error;
    });
    sessionStorage.setItem("token", token);
  },
});

// Requests

// Encodes the values in a template, such as path`volumes/${name}`.
const path = (texts, ...values) => `v1/${String.raw(texts, ...values.map(encodeURIComponent))}`;

const call = async (method, url, body, headers = hooks.headers()) => {
  let answer, result;
  try {
    const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
    answer = await fetch(url, { method, headers: { ...headers, "Content-Type": "application/json" }, body: JSON.stringify(body), signal });
    result = await answer.json();
  } catch {
    throw new Error("`ubsctl serve` did not answer, so the outcome is unknown; you can safely try again");
  }
  if (answer.status === 412) throw new Error("the volume has changed since this dialog was opened; close it, and check the volume");
  if (!answer.ok) throw Object.assign(new Error(result.message), { status: answer.status });
  return result;
};

// Values

// Parses a size as ubsctl does, but requires a unit.
const bytes = (text) => {
  const [, number, prefix, suffix] = /^(\d+(?:\.\d+)?) ?([KMGTP])(iB|B|)$/i.exec(text) ?? [];
  if (!number) throw new Error(`“${text}” is not a size; use a number and a unit, such as 100GiB`);
  return Math.ceil(number * (suffix.length === 1 ? 1000 : 1024) ** ("KMGTP".indexOf(prefix.toUpperCase()) + 1));
};
const wholeBlocks = (text) => Math.ceil(bytes(text) / BLOCK_BYTES) * BLOCK_BYTES;
const exactSize = (count) => {
  const unit = [4, 3, 2].find((power) => count % 1024 ** power === 0) ?? 1;
  return `${count / 1024 ** unit}${" KMGT"[unit]}iB`;
};
const seconds = (text) => parseInt(text, 10) * SECONDS[text.at(-1)];
const quoted = (word) => (/^[\w@.:/=,+-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
const commandLine = (words) => ["ubsctl", ...words.flat().filter((word) => word || word === 0)].map((word) => quoted(String(word))).join(" ");

// Dialogs

// `options` are pairs of a value and its label.
const field = ({ name, label, type = "text", value = "", options, hint, optional, min }) => {
  const control = options
    ? element("select", options.map(([option, text = option]) => Object.assign(element("option", text), { value: option })))
    : Object.assign(element("input"), { type, autocomplete: "off", spellcheck: false, autocapitalize: "off", min: min ?? "" });
  Object.assign(control, { name, required: !optional && !options && type !== "checkbox" });
  if (type === "checkbox") return element("label", control, " ", label, note(hint));
  if (value !== "") control.value = value;
  return element("label", label, control, note(hint));
};

// `command` returns the words of the equivalent command. `send` makes the request, and `done` describes its success.
// The operator must type `confirmName`, if there is one.
const ask = ({ title, text, fields = [], command, send, done, confirmName, submit = title }) => {
  const confirmation = confirmName && { name: "confirmation", label: ["Type ", element("b", confirmName), " to confirm"] };
  const line = element("code");
  const refusal = Object.assign(element("p.refusal"), { role: "alert" });
  const accept = Object.assign(element(confirmName ? "button.danger" : "button", submit), { type: "submit" });
  const cancel = Object.assign(element("button", "Cancel"), { type: "button", onclick: () => dialog.close() });
  const form = element("form", element("h2", title), text && element("p", withCode(text)),
    [...fields, confirmation].filter(Boolean).map(field),
    command && element("p.command", note("The same on the command line"), line), refusal, element("div.actions", cancel, accept));
  const dialog = Object.assign(element("dialog", form), { ariaLabel: title, onclose: () => dialog.remove() });
  const values = () => Object.fromEntries([...form.querySelectorAll("[name]")].map((it) => [it.name, it.type === "checkbox" ? it.checked : it.value.trim()]));
  let isSending = false;
  form.oninput = () => {
    if (command) line.textContent = commandLine(command(values()));
    accept.ariaDisabled = String(isSending);
  };
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (isSending) return;
    const given = values();
    isSending = true;
    refusal.replaceChildren();
    form.oninput();
    try {
      if (confirmName && given.confirmation !== confirmName) throw new Error(`type ${confirmName} to confirm`);
      const result = await send(given);
      dialog.close();
      report(done ? [done(given, result), " ", element("code", commandLine(command(given)))] : []);
    } catch (error) {
      // The operator may have closed the dialog while the request was running.
      if (dialog.open) refusal.replaceChildren(...withCode(error.message));
      else report([element("b", `${title} has failed: `), withCode(error.message)]);
    }
    isSending = false;
    form.oninput();
  };
  form.oninput();
  document.body.append(dialog);
  dialog.showModal();
};

let noticeTimer;
const report = (parts) => {
  at("notice").replaceChildren(...parts.flat());
  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(() => at("notice").replaceChildren(), NOTICE_MS);
  if (state.detail) state.detail.fetched = 0;
  poll();
};

// The actions on volumes

const openVolume = (volume) => { location.hash = `#volume/${volume.id}`; };

const createVolume = () => {
  const pools = state.overview.pools.map((pool) => [pool.name]);
  const poolOption = (pool) => (pool === "default" ? undefined : pool);
  return {
    title: "Create a volume",
    submit: "Create",
    fields: [
      { name: "name", label: "Name" },
      { name: "size", label: "Size", hint: "Such as 100GiB" },
      { name: "replicas", label: "Replicas", type: "number", min: 1, value: 3 },
      pools.some(([name]) => name !== "default") && { name: "pool", label: "Pool", options: pools },
    ],
    command: (it) => ["volume", "create", it.name, "--size", it.size, "--replicas", it.replicas, poolOption(it.pool) && ["--pool", it.pool]],
    send: async (it) => {
      const volume = await call("POST", path`volumes`, { name: it.name, sizeBytes: wholeBlocks(it.size), replicas: +it.replicas, pool: poolOption(it.pool) });
      openVolume(volume);
      return volume;
    },
    done: (it, volume) => `Volume ${it.name} ${volume.changed ? "was created" : "already existed, with its data"}.`,
  };
};

const grow = (v) => ({
  title: `Grow ${v.name}`,
  submit: "Grow",
  text: "A volume cannot shrink again. Resize its file system afterwards.",
  fields: [{ name: "size", label: "New size", value: exactSize(v.growingToBytes ?? v.sizeBytes) }],
  command: (it) => ["volume", "grow", v.name, "--size", it.size],
  send: (it) => call("PUT", path`volumes/${v.id}/size`, { sizeBytes: wholeBlocks(it.size) }),
  done: (it) => `Volume ${v.name} is growing to ${it.size}.`,
});

const limit = (v) => ({
  title: `Limit the IO of ${v.name}`,
  submit: "Set limits",
  text: "An empty field removes its limit.",
  fields: [
    { name: "iops", label: "Operations per second", type: "number", min: 0, value: v.iopsMax ?? "", optional: true },
    { name: "bandwidth", label: "Bytes per second", hint: "Such as 200MiB", value: v.bytesPerSecondMax ? exactSize(v.bytesPerSecondMax) : "", optional: true },
  ],
  command: (it) => ["volume", "set", v.name, "--iops-max", +it.iops, "--bytes-per-s-max", it.bandwidth || 0],
  send: (it) => call("PUT", path`volumes/${v.id}/limits`, { iopsMax: +it.iops, bytesPerSecondMax: +it.bandwidth === 0 ? 0 : bytes(it.bandwidth) }),
  done: () => `The limits of volume ${v.name} are set.`,
});

const attach = (v) => {
  const hosts = state.overview.hosts.filter((host) => !host.standard);
  if (hosts.length === 0) throw new Error("no host runs clientd; add one with `ubsctl token client`");
  return {
    title: `Attach ${v.name}`,
    submit: "Attach",
    fields: [
      { name: "host", label: "Host", options: hosts.map((h) => [h.name, h.liveness === "online" ? h.name : `${h.name} (${h.liveness})`]) },
      { name: "via", label: "As", options: [["", "The host's default"], ["ublk", "A ublk device"], ["nbd", "An NBD export on a Unix socket"], ["nbd-tcp", "An NBD export over TCP"]] },
      { name: "vm", label: "The disk of a virtual machine", type: "checkbox" },
    ],
    command: (it) => ["volume", "attach", v.name, "--on", it.host, it.via && ["--via", it.via], it.vm && "--vm"],
    send: (it) => call("PUT", path`volumes/${v.id}/attachments/${it.host}`, { via: it.via || undefined, vm: it.vm }),
    done: (it) => `${it.host} was asked to attach volume ${v.name}.`,
  };
};

const detach = (v) => ({
  title: `Detach ${v.name}`,
  submit: "Detach",
  text: "The host detaches the volume as soon as nothing uses its device, so unmount it first.",
  fields: [{ name: "host", label: "Host", options: v.hosts.map((host) => [host]) }],
  command: (it) => ["volume", "detach", v.name, "--from", it.host],
  send: (it) => call("DELETE", path`volumes/${v.id}/attachments/${it.host}`),
  done: (it) => `${it.host} was asked to detach volume ${v.name}.`,
});

const sendDeletion = (v, withSnapshots, keepSeconds) =>
  call("DELETE", path`volumes/${v.id}?revision=${v.revision}&confirm=true&withSnapshots=${withSnapshots}&keepSeconds=${keepSeconds}`);

const deleteVolume = (v) => ({
  title: `Delete ${v.name}`,
  submit: "Delete",
  text: v.shows ? `This deletes only the view. The snapshot ${v.shows} is kept.` : "A volume in the trash keeps its space, and can be restored.",
  confirmName: v.name,
  fields: [
    // A view has no data of its own, and does not enter the trash.
    !v.shows && { name: "keep", label: "Keep it in the trash", value: "7d", options: [["1d", "For a day"], ["7d", "For a week"], ["30d", "For 30 days"], ["", "No, destroy its data now"]] },
    v.snapshots > 0 && { name: "snapshots", label: `Also delete its snapshots (${v.snapshots})`, type: "checkbox" },
  ],
  command: (it) => ["volume", "delete", v.name, "--yes", it.snapshots && "--with-snapshots", it.keep ? ["--keep-for", it.keep] : "--now"],
  send: (it) => sendDeletion(v, it.snapshots === true, it.keep ? seconds(it.keep) : 0),
  done: (it, result) => `Volume ${v.name} ${!result.changed ? "was already deleted" : it.keep ? "was moved to the trash" : "is being deleted"}.`,
});

const purge = (v) => ({
  title: `Delete ${v.name} permanently`,
  submit: "Delete permanently",
  text: `This destroys its data (${size(v.sizeBytes)}) and its snapshots (${v.snapshots}). It cannot be undone.`,
  confirmName: v.name,
  command: () => ["volume", "delete", v.id, "--now", "--with-snapshots", "--yes"],
  send: () => sendDeletion(v, true, 0),
  done: () => `Volume ${v.name} is being deleted.`,
});

const restore = (v) => ({
  title: `Restore ${v.name} from the trash`,
  submit: "Restore",
  fields: [{ name: "name", label: "Name", value: v.name }],
  command: (it) => ["volume", "restore", v.id, it.name !== v.name && ["--as", it.name]],
  send: (it) => call("POST", path`trash/${v.id}/restore`, { name: it.name }),
  done: (it, volume) => `Volume ${volume.name} was ${volume.changed ? "" : "already "}restored.`,
});

// The actions on snapshots and schedules

const takeSnapshot = (v) => ({
  title: `Take a snapshot of ${v.name}`,
  submit: "Take snapshot",
  fields: [{ name: "name", label: "Name", value: new Date().toISOString().slice(0, 19).replace(/[-:]/g, "").replace("T", "-") }],
  command: (it) => ["snapshot", "create", `${v.name}@${it.name}`],
  send: async (it) => {
    const snapshot = await call("POST", path`volumes/${v.id}/snapshots`, { name: it.name });
    if (!snapshot.changed) throw new Error(`snapshot ${it.name} exists since ${time(snapshot.createdUnixMs)}; choose another name for a new one`);
  },
  done: (it) => `Snapshot ${v.name}@${it.name} was requested.`,
});

const clone = (s, v) => ({
  title: `Clone ${v.name}@${s.name}`,
  submit: "Clone",
  text: "A clone is a writable volume that starts with the contents of the snapshot. No data is copied.",
  fields: [{ name: "name", label: "Name of the clone" }],
  command: (it) => ["snapshot", "clone", `${v.name}@${s.name}`, it.name, "--if-not-exists"],
  send: async (it) => {
    const volume = await call("POST", path`volumes/${v.id}/snapshots/${s.name}/clones`, { name: it.name });
    openVolume(volume);
    return volume;
  },
  done: (it, volume) => `Clone ${it.name} ${volume.changed ? "was created" : "already existed, with its data"}.`,
});

const rollBack = (s, v) => ({
  title: `Roll ${v.name} back to ${s.name}`,
  submit: "Roll back",
  text: `This undoes all writes since ${time(s.createdUnixMs)}. The current contents are saved as a snapshot. The volume must be detached.`,
  confirmName: v.name,
  command: () => ["snapshot", "rollback", `${v.name}@${s.name}`, "--yes"],
  send: () => call("POST", path`volumes/${v.id}/snapshots/${s.name}/rollback`, { revision: v.revision, confirm: true }),
  done: (it, rollback) => `The rollback has started. The previous contents are kept as ${rollback.keptAs}.${rollback.warnings.map((text) => ` Warning: ${text}.`).join("")}`,
});

const deleteSnapshot = (s, v) => ({
  title: `Delete ${v.name}@${s.name}`,
  submit: "Delete",
  text: "This cannot be undone. The volume, its clones and its other snapshots keep their contents.",
  confirmName: s.name,
  command: () => ["snapshot", "rm", `${v.name}@${s.name}`],
  send: () => call("DELETE", path`volumes/${v.id}/snapshots/${s.name}?generation=${s.generation}`),
  done: () => `Snapshot ${v.name}@${s.name} is deleted.`,
});

const scheduleBackups = async (v) => {
  const buckets = await call("GET", "buckets.json");
  if (buckets.length === 0) throw new Error("there is no bucket; add one with `ubsctl bucket add`");
  const timeZone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  return {
    title: `Schedule backups of ${v.name}`,
    submit: "Schedule",
    fields: [
      { name: "name", label: "Name of the schedule", value: `${v.name}-daily` },
      { name: "bucket", label: "Bucket", options: buckets.map((name) => [name]) },
      { name: "at", label: "Every day at", type: "time", value: "02:30", hint: timeZone },
      { name: "daily", label: "Daily backups to keep", type: "number", min: 1, value: 7 },
      { name: "weekly", label: "Weekly backups to keep", type: "number", min: 0, value: 4 },
    ],
    command: (it) => ["schedule", "create", it.name, "--volume", v.name, "--bucket", it.bucket, "--at", it.at, "--time-zone", timeZone,
      "--keep-daily", it.daily, "--keep-weekly", it.weekly],
    send: (it) => call("POST", path`schedules`,
      { name: it.name, action: "backup", bucket: it.bucket, volume: v.id, at: it.at, timeZone, keep: { daily: +it.daily, weekly: +it.weekly } }),
    done: (it) => `Schedule ${it.name} was created.`,
  };
};

const deleteSchedule = async ({ name }) => {
  const { volumes } = await call("GET", path`schedules/${name}`);
  return {
    title: `Delete the schedule ${name}`,
    submit: "Delete",
    text: `This ends its runs for all volumes that it covers (${volumes.length}). Its backups and snapshots are kept.`,
    confirmName: name,
    command: () => ["schedule", "delete", name],
    send: () => call("DELETE", path`schedules/${name}`),
    done: () => `Schedule ${name} is deleted.`,
  };
};

// The actions on servers

const startMaintenance = (s) => ({
  title: `Put ${s.name} in maintenance mode`,
  submit: "Start maintenance",
  text: "You can then stop the server without its replicas being rebuilt elsewhere. This is refused if the cluster needs it.",
  fields: [{ name: "time", label: "For", value: "1h", options: [["30m", "30 minutes"], ["1h", "1 hour"], ["4h", "4 hours"], ["1d", "1 day"]] }],
  command: (it) => ["server", "maintenance", s.name, "--for", it.time],
  send: (it) => call("PUT", path`servers/${s.uuid}/maintenance`, { forSeconds: seconds(it.time) }),
  done: (it, server) => `Server ${s.name} may be stopped until ${time(server.maintenanceUntilUnixMs)}.`,
});

const endMaintenance = (s) => ({
  title: `End the maintenance of ${s.name}`,
  submit: "End maintenance",
  command: () => ["server", "maintenance", s.name, "--end"],
  send: () => call("DELETE", path`servers/${s.uuid}/maintenance`),
  done: () => `Server ${s.name} is no longer in maintenance mode.`,
});

const drain = (s) => ({
  title: `Drain ${s.name}`,
  submit: "Drain",
  text: "All its replicas move to other servers, while the volumes stay in use.",
  fields: [{ name: "partly", label: "Start even if no other store can take some replicas", type: "checkbox" }],
  command: (it) => ["server", "drain", s.name, it.partly && "--partly"],
  send: (it) => call("PUT", path`servers/${s.uuid}/drain`, { partly: it.partly }),
  done: () => `Server ${s.name} is being drained.`,
});

const uncordon = (s) => ({
  title: `Allow new replicas on ${s.name}`,
  submit: "Uncordon",
  text: "This also cancels a drain. Moves that have started continue.",
  command: () => ["server", "uncordon", s.name],
  send: () => call("DELETE", path`servers/${s.uuid}/drain`),
  done: () => `Server ${s.name} accepts new replicas again.`,
});

// The buttons

// A dialog works on the objects as the page showed them, so metad refuses a deletion if they have changed since.
const button = (label, action, ...subject) => {
  const made = element([deleteVolume, purge, rollBack, deleteSnapshot, deleteSchedule].includes(action) ? "button.danger" : "button", label);
  made.dataset.key = `${action.name} ${subject[0]?.name ?? ""}`;
  if (subject[0]) made.ariaLabel = `${label}: ${subject[0].name}`;
  made.onclick = async () => {
    try {
      const dialog = await action(...subject);
      if (!document.querySelector("dialog[open]")) ask(dialog);
    } catch (error) {
      report([element("b", `${label}: `), withCode(error.message)]);
    }
  };
  return made;
};

hooks.buttons = {
  volumes: () => button("Create volume", createVolume),
  volume: (v) => [
    v.hosts.length > 0 ? button("Detach", detach, v) : button("Attach", attach, v),
    !v.shows && [button("Take snapshot", takeSnapshot, v), button("Grow", grow, v)],
    button("Limit IO", limit, v),
    button("Delete", deleteVolume, v),
  ],
  restorable: (v) => button("Restore", restore, v),
  deleted: (v) => [button("Restore", restore, v), button("Delete permanently", purge, v)],
  snapshot: (s, v) => [s.state === "complete" && [button("Clone", clone, s, v), button("Roll back", rollBack, s, v)], button("Delete", deleteSnapshot, s, v)],
  backups: (v) => !v.shows && button("Schedule backups", scheduleBackups, v),
  schedule: (s) => button("Delete", deleteSchedule, s),
  server: (s) => [
    s.maintenanceUntilUnixMs > 0 ? button("End maintenance", endMaintenance, s) : button("Maintenance", startMaintenance, s),
    !s.draining && button("Drain", drain, s),
    s.cordoned && button(s.draining ? "Cancel drain" : "Uncordon", uncordon, s),
  ],
};

// The backups in the buckets

// A listing costs requests to the buckets, so it is repeated only once a minute, or after a new backup.
let stored = {};

const listStoredBackups = async (listing, volume) => {
  const failed = (bucket) => (error) => {
    listing.problems.push(`${bucket}: ${error.message}`);
    return [];
  };
  const list = async (bucket) => (await call("GET", path`backups?bucket=${bucket}&volume=${volume.id}`)).items.map((backup) => ({ ...backup, bucket }));
  const buckets = await call("GET", "buckets.json").catch(failed("buckets"));
  const lists = await Promise.all(buckets.map((bucket) => list(bucket).catch(failed(bucket))));
  listing.backups = lists.flat().sort((a, b) => (b.createdUnixMs ?? 0) - (a.createdUnixMs ?? 0));
};

hooks.storedBackups = (volume, schedules, backups) => {
  const key = JSON.stringify([volume.id, schedules.map((s) => s.succeededUnixMs), backups.map((b) => b.lastUnixMs)]);
  if (stored.key !== key || Date.now() - stored.at > STORED_BACKUPS_MS) {
    stored = { key, id: volume.id, at: Date.now(), problems: [], backups: stored.id === volume.id ? stored.backups : [] };
    listStoredBackups(stored, volume);
  }
  if (stored.backups.length + stored.problems.length === 0) return null;
  return card("Backups in the buckets", stored.backups.length, stored.problems.map((text) => element("p", withCode(text))), table([
    ["Backup", (b) => `${b.volume}@${b.point}`],
    ["Bucket", (b) => b.bucket],
    ["Created", (b) => time(b.createdUnixMs)],
    ["Sent", (b) => size(b.sentBytes), "number"],
    ["Schedule", (b) => b.schedule],
    ["Problem", (b) => b.damage ?? (b.unreadable.length > 0 ? "lacks unreadable blocks" : null), "text"],
  ], stored.backups));
};
