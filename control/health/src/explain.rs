//! Describes a volume's problems, their remedies, and which servers can be stopped safely.

use crate::admission::{Admission, Lockout};
use crate::assessment::{assess, awaited_by_growth, awaits_acceptance, blocking_growth, state};
use crate::colocated_replicas::on_one_server;
use crate::copies::{fewest_copies, lost_blocks, why_unusable};
use crate::free_space::{full_stores, gateway_limit_of_rollback, lacks_space};
use crate::guards::discard::{depends_on, must_wait_for};
use crate::guards::{stale, stop};
use crate::listings::ClusterContext;
use crate::operations::{
    chosen_stride, flatten_progress, guessed_blocks, is_import_host, is_restore_host,
    pending_reservation, stalled_flatten, unfinished_operation, used_up_reservation,
};
use crate::problem::Problem;
use crate::recovery::{how_to_delete, verification_problems};
use crate::slow_stores::replica_problem;
use crate::text::{count_of, size, time};
use crate::{held_slices, io_limits, pools, s3_replica, vm};
use control_api::{
    Liveness, MoveStage, MoveView, SliceView, StoreHealth, StoreView, VolumeHealth, VolumeView,
    connection_errors,
};
use control_state::Phase;
use shardmap::device::Via;
use shardmap::units::{BLOCK_BYTES, ServerId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the summary line, such as `volume v is degraded (state: online), 2/3 replicas available: …`.
pub fn headline(v: &VolumeView) -> String {
    let (name, state) = (&v.name, state(v));
    let Some(found) = assess(v) else {
        return format!("volume {name} is {state}");
    };
    let (health, available, wanted) = (found.health().name(), found.available, found.wanted);
    let cause = found
        .cause
        .map(|cause| format!(": {cause}"))
        .unwrap_or_default();
    let kind = if v.s3_replica.is_some() { "full " } else { "" };
    format!(
        "volume {name} is {health} (state: {state}), {available}/{wanted} {kind}replicas available{cause}"
    )
}

/// Returns the text of `ubsctl volume explain`.
pub fn lines(v: &VolumeView, cluster: ClusterContext<'_>) -> Vec<String> {
    let mut lines = vec![headline(v)];
    if !v.shows.is_empty() {
        lines.push(format!("it is a read-only view of snapshot {}", v.shows));
    }
    if v.growing_to > 0 {
        lines.push(growth(v));
    }
    if !v.clone_of.is_empty() {
        lines.push(format!("it is a clone of snapshot {}", v.clone_of));
    }
    let flattening = v.flatten.as_ref().map(flatten_progress);
    lines.extend(flattening.map(|progress| format!("it is being flattened: {progress}")));
    if let Some((bucket, _)) = v.restores_from.split_once(':') {
        lines.push(format!(
            "it is being restored from bucket {bucket}: a read of missing data waits until that data is \
             fetched, which has priority (`ubsctl resilver ls` shows the progress)"
        ));
    }
    lines.extend(s3_replica::summary(v));
    lines.extend(pending_reservation(v));
    lines.extend(used_up_reservation(v).map(|m| format!("{}; {}", m.description, m.remedy)));
    lines.extend(pools::summary(v));
    lines.extend(io_limits::summary(v));
    lines.extend(vm::summary(v));
    if is_idle(v) {
        lines.push("it is detached, and no attach is pending".into());
    }
    if attachment(v, cluster.admission).is_none() {
        lines.extend(import(v).map(|m| format!("{}; {}", m.description, m.remedy)));
    }
    if v.phase == Phase::RollingBack {
        lines.push(rollback(v));
    } else if !v.resilver_server.is_empty() {
        lines.push(offline_resilver(v));
    }
    if !v.pending_snapshot.is_empty() {
        lines.push(pending_snapshot(v));
    }
    if v.slices.iter().any(|s| s.joining || s.leaving) {
        lines.push(
            "replicas are being added, moved or removed; `ubsctl moves` shows the progress".into(),
        );
    }
    let problems = problems(v, cluster).into_iter().chain(guessed_blocks(v));
    lines.extend(problems.map(|m| format!("{}; {}", m.description, m.remedy)));
    lines.extend(chosen_stride(v));
    lines.extend(how_to_unblock_rollback(v, cluster));
    lines.extend(gateway_limit_of_rollback(v, cluster));
    if let Some(note) = v.report.as_ref().map(|r| &r.note).filter(|n| !n.is_empty()) {
        let who = if v.resilver_server.is_empty() {
            "its host"
        } else {
            &v.resilver_server
        };
        lines.push(format!("{who} reports: {note}"));
    }
    lines.extend(deletion(v));
    if v.phase == Phase::Ready && v.shows.is_empty() && v.unverified.is_none() {
        lines.extend(safe_to_stop(v));
    }
    lines
}

/// Describes the replicas that need another store, but that no store can take.
pub fn stuck_moves(v: &VolumeView, moves: &[MoveView]) -> Vec<String> {
    let is_stuck = |m: &&MoveView| m.volume == v.id && m.stage == MoveStage::Stuck;
    let line = |m: &MoveView| format!("a replica needs another store: {}", m.note);
    let distinct: BTreeSet<String> = moves.iter().filter(is_stuck).map(line).collect();
    Vec::from_iter(distinct)
}

/// Describes how to restore a deleted volume.
fn deletion(v: &VolumeView) -> Option<String> {
    if v.is_restorable() && v.unverified.is_some() && v.phase != Phase::Deleting && !v.open_access {
        return Some(format!(
            "it is in the trash, and does not expire until it is verified; restore it with `ubsctl volume restore {}`, or \
             delete it permanently with {}",
            v.name,
            how_to_delete(v)
        ));
    }
    if let Some(trash) = v.trash.filter(|_| !v.retired) {
        return Some(format!(
            "it is in the trash, and can be restored until {} (`ubsctl volume restore {}`)",
            time(trash.until_unix_ms),
            v.name
        ));
    }
    if v.retired {
        let kept = v.trash.map_or(String::new(), |trash| {
            format!(", not before {}", time(trash.until_unix_ms))
        });
        return Some(format!(
            "it was deleted, and is removed together with its last snapshot (`ubsctl snapshot ls {0}`){kept}; \
             `ubsctl volume restore {0}` restores it",
            v.name
        ));
    }
    None
}

fn offline_resilver(v: &VolumeView) -> String {
    let by = &v.resilver_server;
    let mut there = v.slices.iter().filter(|s| s.server_name == *by).peekable();
    let is_offline = there.peek().is_some() && there.all(|s| s.liveness >= Liveness::Suspect);
    match is_offline {
        true => {
            format!("storaged on {by} is assigned to its offline resilver, but is not responding")
        }
        false => format!("storaged on {by} is responsible for its offline resilver"),
    }
}

fn growth(v: &VolumeView) -> String {
    let to = size(v.growing_to * u64::from(BLOCK_BYTES));
    let waits: Vec<String> = awaited_by_growth(v)
        .map(|s| format!("{} on {}", s.store.real_id(), s.server_name))
        .collect();
    if waits.is_empty() {
        return format!(
            "it grows to {to} as soon as each of its new shards has enough in-sync replicas"
        );
    }
    format!(
        "it grows to {to} as soon as its replicas have grown; waiting for: {}",
        waits.join(", ")
    )
}

/// Lists the offline stores that keep a volume from reaching its new size.
pub fn blocked_growth(v: &VolumeView) -> Vec<Problem> {
    let fewer = match v.map.replicas() {
        0 | 1 => String::new(),
        replicas => format!(
            ", or remove that replica with `ubsctl volume set {} --replicas {}`",
            v.name,
            replicas - 1
        ),
    };
    let problem = |s: &SliceView| {
        let (id, server) = (s.store.real_id(), &s.server_name);
        let without = match s.in_sync {
            true => {
                "wait until it counts as offline, if the other replicas meet --min-in-sync and no upgrade is \
                     unfinished; otherwise"
            }
            false => "run `ubsctl upgrade finish` if an upgrade is unfinished, or",
        };
        Problem::new(
            format!("its growth waits for {id} on {server}, which does not answer"),
            format!(
                "{without} bring {id} back online, or replace its disk (`ubsctl store replace {id} DEVICE`), or move \
                 its replicas to a spare store (`ubsctl store evacuate {id}`){fewer}"
            ),
        )
    };
    blocking_growth(v).map(problem).collect()
}

/// Describes a running rollback: which server performs it, and which host waits for it.
pub fn rollback(v: &VolumeView) -> String {
    let (to, by) = (&v.rolls_back_to, &v.resilver_server);
    let what = format!("it is being rolled back to {to} by storaged on {by}");
    match v.desired_on.as_str() {
        "" => format!("{what}; it cannot be attached until that is complete"),
        host => format!(
            "{what}; it cannot be attached until that is complete, and {host} is waiting to attach it"
        ),
    }
}

fn pending_snapshot(v: &VolumeView) -> String {
    let who = match (v.held_by.as_str(), v.resilver_server.as_str()) {
        ("", "") => format!(
            "{} will complete it after attaching the volume",
            v.desired_on
        ),
        ("", by) if v.phase == Phase::RollingBack => {
            format!("storaged on {by} will complete it before the rollback")
        }
        ("", by) => {
            format!("storaged on {by} will complete it once enough in-sync stores are online")
        }
        (host, _) => format!("clientd on {host} will complete it"),
    };
    let name = &v.pending_snapshot;
    if v.pending_for.is_empty() {
        return format!("snapshot {name} is not complete yet; {who}");
    }
    let others = &v.pending_for;
    format!(
        "snapshot {name} is part of a group snapshot and is waiting for {others}; {who} for this volume"
    )
}

fn is_idle(v: &VolumeView) -> bool {
    v.phase == Phase::Ready && !v.open_access && v.desired_on.is_empty() && v.held_by.is_empty()
}

/// Lists all problems of a volume. Duplicates are removed, because a store can hold several slices of a volume.
pub fn problems(v: &VolumeView, cluster: ClusterContext<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    let others = reverted(v)
        .into_iter()
        .chain(v.slices.iter().filter_map(|s| held_slices::problem(v, s)))
        .chain(verification_problems(v, cluster.admission))
        .chain(unfinished_operation(v))
        .chain(blocked_growth(v))
        .chain(stalled_flatten(v))
        .chain(restore_problems(v, cluster))
        .chain(s3_replica::problems(v, cluster.now_unix_ms))
        .chain(corruption(v));
    for problem in others.chain(replica_problems(v, cluster)) {
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }
    problems
}

/// Lists the replicas with corrupt blocks, and the blocks that no replica has.
fn corruption(v: &VolumeView) -> Vec<Problem> {
    let corrupt = v
        .slices
        .iter()
        .filter(|s| s.in_sync && s.corrupt_blocks > 0)
        .map(|s| {
            let (store, server) = (s.store.real_id(), &s.server_name);
            let blocks = count_of(s.corrupt_blocks as usize, "corrupt block");
            let remedy = "keep the other replicas online until storaged has repaired it";
            Problem::new(format!("{store} on {server} has {blocks}"), remedy)
        });
    let lost = lost_blocks(v);
    let remedy = match v.slices.iter().find(|s| s.in_sync && s.has_needed_blocks) {
        Some(s) => format!(
            "{} has lost checksums, but its data may be intact; keep {} running, and start or replace the offline \
             replicas, so that the repair can decide",
            s.store.real_id(),
            s.server_name
        ),
        None => "the log of storaged has the offsets; if no offline replica can return, overwrite them with data \
                 from a backup, and delete the snapshots that have them"
            .into(),
    };
    let blocks = count_of(lost as usize, "block");
    let lost =
        (lost > 0).then(|| Problem::new(format!("no replica can read at least {blocks}"), remedy));
    lost.into_iter().chain(corrupt).collect()
}

fn reverted(v: &VolumeView) -> Option<Problem> {
    awaits_acceptance(v).then(|| {
        Problem::new(
            "writes since that image are lost, and the volume cannot be attached if it has had a snapshot since",
            format!(
                "put the newer disk back if it still exists, or continue with the old data: `ubsctl volume accept-reverted {}`",
                v.name
            ),
        )
    })
}

/// Lists, for each store, the problem that blocks the volume's instant restore.
pub fn restore_problems(v: &VolumeView, cluster: ClusterContext<'_>) -> Vec<Problem> {
    let reports = cluster
        .stores
        .iter()
        .filter_map(|store| Some((store, store.report.as_ref()?)));
    let errors = reports.flat_map(|(store, r)| r.not_restored.iter().map(move |t| (store, t)));
    let ours = errors.filter(|(_, error)| error.volume == v.id);
    let problems = ours.map(|(store, error)| {
        let reason = error.reason.split_once("; ");
        let (reason, remedy) = reason.unwrap_or((&error.reason, "correct this problem"));
        Problem::new(
            format!(
                "the instant restore is blocked: since {} no backup comes to {} on {}: {reason}",
                time(error.since_unix_ms),
                store.id,
                store.server_name
            ),
            format!("{remedy}; the restore then continues automatically"),
        )
    });
    problems.collect()
}

fn replica_problems(v: &VolumeView, cluster: ClusterContext<'_>) -> Vec<Problem> {
    let waits = |s: &SliceView, what: &str| {
        let who = format!(
            "it is waiting for {} on {} to {what}",
            s.store.real_id(),
            s.server_name
        );
        Problem::new(
            who,
            lacks_space(v, s, cluster).unwrap_or_else(|| remedy(s, cluster)),
        )
    };
    match v.phase {
        Phase::Creating => {
            let missing = v.slices.iter().filter(|s| !s.confirmed);
            missing.map(|s| waits(s, "create its slice")).collect()
        }
        Phase::Deleting => {
            let left = v.slices.iter().map(|s| {
                let mut problem = waits(s, "delete its slice");
                if s.liveness >= Liveness::Suspect {
                    problem.remedy += &format!(
                        ", or, if that store is permanently lost, run `ubsctl store rm {}`",
                        s.store.real_id()
                    );
                }
                problem
            });
            left.collect()
        }
        Phase::Ready if v.open_access => not_served(v, cluster)
            .chain(full_stores(v, cluster))
            .collect(),
        Phase::Ready => {
            let out = all_out_of_sync(v, cluster);
            let problems = attachment(v, cluster.admission).into_iter().chain(out);
            let problems = problems
                .chain(stalled_io(v))
                .chain(not_served(v, cluster))
                .chain(full_stores(v, cluster));
            let slow = v
                .slices
                .iter()
                .filter_map(|s| replica_problem(v, s, cluster.stores));
            problems.chain(slow).chain(on_one_server(v)).collect()
        }
        // A host that waits to attach the volume is expected here, and is not a problem.
        Phase::RollingBack => {
            let out = all_out_of_sync(v, cluster);
            out.chain(full_for_rollback(v, cluster)).collect()
        }
    }
}

/// Lists the replicas that are in sync, but whose stores do not answer.
fn not_served(v: &VolumeView, cluster: ClusterContext<'_>) -> impl Iterator<Item = Problem> {
    let offline = v
        .slices
        .iter()
        .filter(|s| s.in_sync && s.liveness >= Liveness::Suspect);
    offline.map(move |s| {
        Problem::new(
            format!("{} is unavailable", s.store.real_id()),
            remedy(s, cluster),
        )
    })
}

/// Describes the import or restore whose temporary host has the volume or is about to attach it.
fn import(v: &VolumeView) -> Option<Problem> {
    let host = [&v.held_by, &v.desired_on]
        .into_iter()
        .find(|host| is_import_host(host) || is_restore_host(host))?;
    let (noun, verb) = match is_import_host(host) {
        true => ("import", "volume import"),
        false => ("restore", "backup restore"),
    };
    Some(Problem::new(
        format!("it belongs to a running or unfinished {noun} ({host})"),
        format!(
            "if `ubsctl {verb}` is no longer running, run it again, or delete the incomplete \
             volume with `ubsctl volume force-detach {0} --yes` and `ubsctl volume delete {0} --now --yes`",
            v.name
        ),
    ))
}

/// Tells the operator how to stop the users of an attached volume.
pub fn how_to_stop_users(v: &VolumeView) -> String {
    let host = &v.held_by;
    let has_uri = v
        .report
        .as_ref()
        .is_some_and(|r| r.device.starts_with("nbd"));
    if has_uri || matches!(v.via, Via::Nbd | Via::NbdTcp) {
        return format!("disconnect the NBD clients of its export on {host}");
    }
    format!("unmount the device on {host} and stop the programs that have it open (`fuser -vm`)")
}

/// Describes a volume whose host, or intended host, is refused by metad.
fn host_locked_out(v: &VolumeView, lockout: &Lockout) -> Problem {
    let (host, cause) = (&lockout.name, lockout.cause());
    if v.held_by.is_empty() {
        let what = format!("{host} cannot attach it, because {cause}");
        return Problem::new(what, lockout.remedy());
    }
    let effect = if lockout.is_revoked {
        "the storage servers refuse its IO"
    } else {
        "it cannot report to metad"
    };
    let from = if v.vm {
        format!(" --from {host}")
    } else {
        String::new()
    };
    Problem::new(
        format!("{host} has it attached, but {cause}, so {effect}"),
        format!(
            "{}; to use the volume on another host, run `ubsctl volume force-detach {}{from}`",
            lockout.remedy(),
            v.name
        ),
    )
}

fn attachment(v: &VolumeView, admission: &Admission) -> Option<Problem> {
    let is_online = v.holder_liveness == Liveness::Online;
    let has_failed = v
        .report
        .as_ref()
        .is_some_and(|r| r.health == VolumeHealth::Failed);
    if let Some(import) = import(v) {
        return (!is_online).then_some(import);
    }
    let host = if v.held_by.is_empty() {
        &v.desired_on
    } else {
        &v.held_by
    };
    if let Some(lockout) = admission.host(host) {
        return Some(host_locked_out(v, lockout));
    }
    if let Some(pair) = &v.pair {
        return vm::problem(v, pair);
    }
    match (v.desired_on.as_str(), v.held_by.as_str()) {
        ("", "") => None,
        (wanted, "") if v.vm && !is_online => Some(Problem::new(
            format!("{wanted} was asked to attach it, but is not reporting to metad"),
            vm::restart_or_remove(&v.name, wanted),
        )),
        (wanted, "") => Some(Problem::new(
            format!("{wanted} was asked to attach it, but has not done so yet"),
            format!(
                "make sure that clientd is running on {wanted}, and check its log{}",
                admission.unchecked_advice(wanted)
            ),
        )),
        ("", held) if is_online => Some(Problem::new(
            format!("{held} was asked to detach it, but has not done so yet"),
            format!("{}: clientd retries every 2 to 30 s", how_to_stop_users(v)),
        )),
        (_, held) if !is_online => Some(Problem::new(
            format!(
                "{held} has it attached, but is not reporting to metad; its IO may have stopped, because writes \
                 wait for metad when a replica fails"
            ),
            format!(
                "make sure that clientd is running on {held} and can reach a member of metad{}; if {held} is permanently lost, run `ubsctl \
                 volume force-detach {}`",
                admission.unchecked_advice(held),
                v.name
            ),
        )),
        (_, held) if has_failed => Some(Problem::new(
            format!("it has failed on {held}, and all IO returns errors"),
            format!(
                "{0}, then run `ubsctl volume detach {1} --wait` and `ubsctl volume attach {1} --on {held}{2}{3} --wait`",
                how_to_stop_users(v),
                v.name,
                match v.via {
                    Via::Auto => "",
                    Via::Ublk => " --via ublk",
                    Via::Nbd => " --via nbd",
                    Via::NbdTcp => " --via nbd-tcp",
                },
                if v.vm { " --vm" } else { "" }
            ),
        )),
        _ => None,
    }
}

/// Describes the IO that waits on an online host, outside a live migration.
fn stalled_io(v: &VolumeView) -> Option<Problem> {
    let report = v.report.as_ref()?;
    let is_held = !v.held_by.is_empty() && v.pair.is_none();
    let is_current = is_held && v.holder_liveness == Liveness::Online;
    (is_current && report.health == VolumeHealth::Stalled).then(|| {
        let host = &v.held_by;
        Problem::new(
            format!("its IO waits on {host}"),
            format!("check metad with `ubsctl status`, and see the log of clientd on {host}"),
        )
    })
}

/// Lists the stores that a rollback writes to and that lack free space.
fn full_for_rollback(v: &VolumeView, cluster: ClusterContext<'_>) -> impl Iterator<Item = Problem> {
    let written = v.slices.iter().filter(|s| s.in_sync);
    written.filter_map(move |s| {
        let (store, server) = (s.store.real_id(), &s.server_name);
        let what = format!("the rollback writes to {store} on {server}");
        Some(Problem::new(what, lacks_space(v, s, cluster)?))
    })
}

/// Describes how to resolve a rollback that is stalled for lack of space.
pub fn how_to_unblock_rollback(v: &VolumeView, cluster: ClusterContext<'_>) -> Option<String> {
    let is_full = v.phase == Phase::RollingBack && full_for_rollback(v, cluster).next().is_some();
    let (name, to) = (&v.name, &v.rolls_back_to);
    is_full.then(|| {
        format!(
            "the rollback continues when there is free space: delete snapshots that you do not need (`ubsctl \
             snapshot ls {name}`); to delete {to} itself, first roll back to the newest snapshot, which holds \
             the previous contents of {name}"
        )
    })
}

fn remedy(s: &SliceView, cluster: ClusterContext<'_>) -> String {
    let server = &s.server_name;
    match s.liveness {
        Liveness::Online => format!("{server} is online, so this should complete soon"),
        Liveness::Unknown => format!("{server} has not reported yet"),
        Liveness::Suspect | Liveness::Offline => {
            format!("{server} does not serve it: {}", how_to_serve(s, cluster))
        }
    }
}

/// Describes how to return an offline store to service.
fn how_to_serve(s: &SliceView, cluster: ClusterContext<'_>) -> String {
    if let Some(lockout) = cluster.admission.server(&s.server_name) {
        return format!("{}; {}", lockout.cause(), lockout.remedy());
    }
    let id = s.store.real_id();
    let if_moved = cluster.admission.moved_disk_advice(&id);
    let store = cluster.stores.iter().find(|store| store.id == id);
    let online = store.filter(|store| store.liveness == Liveness::Online);
    match online.and_then(|store| store.report.as_ref()) {
        Some(report) if report.health == StoreHealth::Faulted => format!(
            "{}see the cause with `ubsctl store show {id}`, and if the disk has failed, run `ubsctl store \
             replace {id} DEVICE`",
            cluster.admission.missing_disk_advice(report)
        ),
        _ => format!(
            "{if_moved}start storaged there{}, or see `ubsctl store show {id}`",
            cluster.admission.unchecked_advice(&s.server_name)
        ),
    }
}

fn all_out_of_sync(v: &VolumeView, cluster: ClusterContext<'_>) -> impl Iterator<Item = Problem> {
    let out = v.slices.iter().filter(|s| !s.in_sync);
    let out = out.filter(|s| !s.joining || !s.recreation_obstacle.is_empty());
    out.map(move |s| out_of_sync(v, s, cluster))
}

/// Names the unreachable in-sync stores that block the resilver of a detached volume, and the remedy.
///
/// To proceed without them, the leader would have to remove them from the in-sync set. That discards current replicas,
/// so it waits for the operator or for their replacement timeout. If no other replica can supply their data, only the
/// operator ends the wait.
pub fn resilver_waits_for(v: &VolumeView, stores: &[StoreView]) -> Option<String> {
    if v.phase != Phase::Ready || !v.held_by.is_empty() || v.unverified.is_some() {
        return None;
    }
    let is_replaced = |id| {
        stores
            .iter()
            .any(|s| s.id == id && s.replaced_in_s == Some(0))
    };
    let is_awaited = |s: &&SliceView| {
        let id = s.store.real_id();
        s.in_sync
            && s.liveness >= Liveness::Suspect
            && (!s.leaving && !is_replaced(id) || must_wait_for(v, id))
    };
    let awaited: BTreeSet<StoreId> = v
        .slices
        .iter()
        .filter(is_awaited)
        .map(|s| s.store.real_id())
        .collect();
    if awaited.is_empty() {
        return None;
    }
    let names: Vec<String> = awaited.iter().map(ToString::to_string).collect();
    let remains = |s: &SliceView| !awaited.contains(&s.store.real_id());
    let remedy = if fewest_copies(v, remains) == 0 {
        "some data has no other reachable replica, so restore access".to_owned()
    } else if depends_on(v, &Vec::from_iter(awaited.iter().copied())) {
        format!(
            "some data has no other usable copy{}; restore access or repair that replica, or, if the offline data is \
             permanently lost, end the wait with `ubsctl store give-up {} --yes`",
            why_unusable(v, remains),
            names.join(" ")
        )
    } else {
        format!(
            "restore access, or, if the data there is permanently lost, end the wait with `ubsctl store give-up {}`",
            names.join(" ")
        )
    };
    Some(format!(
        "the resilver of a detached volume needs every in-sync store, and waits for {} (offline or faulted): {remedy}",
        names.join(", ")
    ))
}

pub fn out_of_sync(v: &VolumeView, s: &SliceView, cluster: ClusterContext<'_>) -> Problem {
    if let Some(problem) = stale::problem(v, s).or_else(|| held_slices::resilver_obstacle(v, s)) {
        return problem;
    }
    let who = format!("{} on {} is out of sync", s.store.real_id(), s.server_name);
    if let Some((obstacle, remedy)) = s.recreation_obstacle.split_once("; ") {
        let what = format!("{who} and must be recreated, but {obstacle}");
        return Problem::new(what, remedy);
    }
    let mut running = cluster.resilvers.running.iter();
    let running = running.find(|r| r.report.volume == v.id && r.report.store == s.store);
    if let Some(room) = lacks_space(v, s, cluster) {
        return Problem::new(who, room);
    }
    let is_copying = running.is_some_and(|r| r.report.done_bytes > 0);
    if !is_copying && let Some(problem) = failing_connection(v, s, &who) {
        return problem;
    }
    if let Some(r) = running {
        let percent = r.report.done_bytes * 100 / r.report.total_bytes.max(1);
        return Problem::new(who, format!("its resilver is at {percent} %"));
    }
    if let Some(slow) = replica_problem(v, s, cluster.stores) {
        return slow;
    }
    match s.liveness {
        Liveness::Online if v.held_by.is_empty() && v.resilver_server.is_empty() => {
            Problem::new(who, "it is resilvered when the volume is attached")
        }
        Liveness::Online if v.held_by.is_empty() => {
            let by = &v.resilver_server;
            let soon = || format!("{by} should resilver it soon, without an attach");
            Problem::new(
                who,
                resilver_waits_for(v, cluster.stores).unwrap_or_else(soon),
            )
        }
        Liveness::Online => Problem::new(who, format!("{} should resilver it soon", v.held_by)),
        Liveness::Unknown => Problem::new(who, "its server has not reported yet"),
        Liveness::Suspect | Liveness::Offline => Problem::new(
            format!("{who} because {} does not serve it", s.server_name),
            format!(
                "{}; it is then resilvered automatically",
                how_to_serve(s, cluster)
            ),
        ),
    }
}

/// Describes a store that reports to metad, but that the volume's host cannot use.
fn failing_connection(v: &VolumeView, s: &SliceView, what: &str) -> Option<Problem> {
    let error = connection_errors::find(&v.report.as_ref()?.note, s.address)?;
    (s.liveness == Liveness::Online && v.holder_liveness == Liveness::Online).then(|| {
        let (host, address) = (&v.held_by, s.address);
        Problem::new(
            format!("{what}, and the connection from {host} to {address} has failed ({error})"),
            format!("{host} keeps retrying; if this lasts, run `ubsctl doctor` there, and check routes, firewalls and the MTU"),
        )
    })
}

/// Lists the servers that can be stopped while every shard keeps enough in-sync replicas, and those that cannot.
/// Offline servers are listed separately.
fn safe_to_stop(v: &VolumeView) -> Vec<String> {
    let mut servers: BTreeMap<ServerId, (&str, bool)> = BTreeMap::new();
    for s in &v.slices {
        let (_, serves) = servers.entry(s.server).or_insert((&s.server_name, false));
        *serves |= s.liveness < Liveness::Suspect;
    }
    let [mut safe, mut unsafe_, mut offline] = [const { Vec::new() }; 3];
    for (id, (name, serves)) in servers {
        match (serves, stop::objection(v, &[id]).is_none()) {
            (false, _) => offline.push(name),
            (true, true) => safe.push(name),
            (true, false) => unsafe_.push(name),
        }
    }
    let mut lines = Vec::new();
    if !safe.is_empty() {
        lines.push(format!("safe to stop, one at a time: {}", safe.join(", ")));
    }
    if !unsafe_.is_empty() {
        lines.push(format!(
            "not safe to stop: {} (a shard would have fewer than {} in-sync replicas)",
            unsafe_.join(", "),
            v.min_in_sync
        ));
    }
    if !offline.is_empty() {
        lines.push(format!("currently not served by: {}", offline.join(", ")));
    }
    lines
}

#[cfg(test)]
mod test;
