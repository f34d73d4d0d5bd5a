//! Answers the queries that list servers, stores, hosts, volumes and other objects. Each answer combines the replicated
//! state with the daemons' latest health reports.

use crate::LeaderView;
use crate::Page;
use crate::full_stores::is_full_for;
use control_api::{
    BackupView, GuessesView, HealthSummary, HostView, Liveness, MoveView, PlanView, Reporter,
    ResilverReport, ResilverView, ServerView, SliceView, SnapshotView, StoreReport, StoreView,
    VolumeView,
};
use control_health::assessment::{Assessment, assess, summarize};
use control_state::apply::plan_volume;
use control_state::desired_state::{UNREACHABLE_ADDRESS, slices_read};
use control_state::query::joining_replicas;
use control_state::{
    Backups, Host, HostId, NewVolume, Refusal, RefusalCode, Server, Slice, SliceKey, Snapshot,
    Store, Volume, VolumeKey, limits,
};
use shardmap::canary::{Mechanism, enabled};
use shardmap::generations::SnapshotState;
use shardmap::level::Level;
use shardmap::map::VolumeMap;
use shardmap::placement::forecast;
use shardmap::units::{Generation, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// One page of a list, and the cursor of the next page. `None` if the requested cursor is invalid.
type Listed<T> = Option<(Vec<T>, String)>;

/// Converts a volume's backup record for one bucket to its view.
pub fn backup_view((bucket, backups): (&String, &Backups)) -> BackupView {
    BackupView {
        bucket: bucket.clone(),
        every_s: backups.every_s,
        keep: backups.keep,
        since_unix_ms: backups.since_unix_ms,
        last_backup: backups.last_backup,
        last_unix_ms: backups.last_unix_ms,
        idle: backups.idle,
    }
}

pub(crate) fn snapshot_view(
    id: VolumeId,
    volume: &Volume,
    (generation, snapshot): (&Generation, &Snapshot),
) -> SnapshotView {
    SnapshotView {
        volume: id,
        volume_name: volume.name.clone(),
        name: snapshot.name.clone(),
        generation: *generation,
        created_unix_ms: snapshot.created_unix_ms,
        pending: snapshot.state == SnapshotState::Pending,
        content: snapshot.content,
        sector_size: snapshot.sector_size,
        owner: snapshot.owner.clone(),
        size_blocks: snapshot.size_blocks,
    }
}

/// Returns a volume's map without the moves in progress.
fn shown_map(volume: &Volume) -> VolumeMap {
    match volume.map.desired_replicas {
        0 if volume.map.s3_stores().next().is_none() => volume.settled_map(),
        _ => volume.settled_slots(),
    }
}

/// Returns the daemon whose report describes a volume.
fn reporter_of(volume: &Volume) -> Option<Reporter> {
    let user = volume.attachment.map(|a| a.host).or(volume.desired);
    let user = user.filter(|_| volume.rollback.is_none()); // the desired host waits for the rollback
    let server = volume.offline_resilver.map(|m| Reporter::Server(m.server));
    user.map(Reporter::Host).or(server)
}

/// The cluster as the leader sees it, for metrics.
#[derive(Debug, Default)]
pub struct ClusterHealth {
    pub servers: Vec<ServerView>,
    pub stores: Vec<StoreView>,
    /// The id, name and health of each volume that is not deleted.
    pub volumes: Vec<(VolumeId, String, Assessment)>,
    /// Those of the volumes that have an S3 replica.
    pub with_s3_replica: Vec<VolumeView>,
    /// The name of each of the volumes, and the size of its guessed blocks.
    pub guessed_bytes: Vec<(String, u64)>,
    pub moves: Vec<MoveView>,
}

impl LeaderView<'_> {
    pub fn server_liveness(&self, id: ServerId) -> Liveness {
        self.health.liveness(self.now, Reporter::Server(id))
    }

    /// Returns the liveness of the store's server, or offline if the server is online and does not serve the store.
    pub(crate) fn store_liveness(&self, id: StoreId, server: ServerId) -> Liveness {
        let of_server = self.server_liveness(server);
        if of_server == Liveness::Online && self.health.is_faulted(self.now, server, id) {
            return Liveness::Offline;
        }
        of_server
    }

    /// Like [`Self::store_liveness`], but a store is online only after its server has listed it. The planner waits
    /// longer for a server that is starting, but health must not count a replica that does not answer.
    pub(crate) fn replica_liveness(&self, id: StoreId, server: ServerId) -> Liveness {
        let liveness = self.store_liveness(id, server);
        if liveness != Liveness::Online || self.health.reported_store(server, id).is_some() {
            liveness
        } else if self.health.should_have_started(self.now, server) {
            Liveness::Suspect
        } else {
            Liveness::Unknown
        }
    }

    pub fn servers(&self, name: &str, page: Page<'_>) -> Listed<ServerView> {
        let is_uuid = |(_, s): &(&ServerId, &Server)| s.uuid.to_string() == name;
        let servers = resolve(&self.state.servers, name, is_uuid, |s| &s.name);
        let (servers, next) = page.select(servers, |_| 1)?;
        let mut stores: BTreeMap<ServerId, u32> = BTreeMap::new();
        for store in self.state.stores.values() {
            *stores.entry(store.server).or_default() += 1;
        }
        let views = servers.into_iter().map(|(id, s)| ServerView {
            id,
            uuid: s.uuid,
            name: s.name.clone(),
            address: s.address,
            subsystem_nqn: s.subsystem_nqn.clone(),
            labels: s.labels.clone(),
            admin_state: s.admin_state,
            liveness: self.server_liveness(id),
            stores: stores.get(&id).copied().unwrap_or(0),
            maintenance_until_unix_ms: s.maintenance_until_unix_ms,
            boot_id: self.health.boot_id(id),
            list_index: s.desired_index,
            reported_list_index: self.health.list_index(id),
        });
        Some((views.collect(), next))
    }

    /// Returns the server's report of the store, with a note if another server has a copy of its disk.
    fn store_report(&self, id: StoreId, server: ServerId) -> Option<StoreReport> {
        let mut report = self.health.store(self.now, server, id)?;
        if report.note.is_empty()
            && let Some(other) = self.health.copy_at(self.now, id)
        {
            let other = self.state.server_name(other);
            report.note = format!("{other} has a copy of it, which is not served");
        }
        Some(report)
    }

    pub fn stores(&self, name: &str, page: Page<'_>) -> Listed<StoreView> {
        let records_open_ids = self.state.level() >= Level(12);
        let stores = self.state.stores.iter().filter(|(id, s)| {
            name.is_empty() || id.to_string() == name || s.uuid.to_string() == name
        });
        let (stores, next) = page.select(stores.map(|(id, s)| (*id, s)), |_| 1)?;
        let replaced_in_ns = self.ns_until_replacement();
        let slow_reports = self.slow_reports();
        let view = |(id, s): (StoreId, &Store)| {
            let here = || self.state.slices.by_key(SliceKey::Store(id));
            StoreView {
                id,
                uuid: s.uuid,
                server: s.server,
                server_name: self.state.server_name(s.server),
                pool: s.pool.clone(),
                size_bytes: s.size_bytes,
                provisioned_bytes: here().map(|(_, slice)| slice.provisioned_bytes).sum(),
                slices: count(here().filter(|(_, slice)| !slice.dropped)),
                liveness: self.server_liveness(s.server),
                report: self.store_report(id, s.server),
                open_id: records_open_ids.then_some(s.open_id),
                admin_state: s.admin_state,
                address: self.state.address_of(s),
                replaced_in_s: replaced_in_ns.get(&id).map(|ns| ns.div_ceil(1_000_000_000)),
                slow: self.slow_store_view(id, &slow_reports),
                pending_adoptions: self.pending_adoptions(id),
                largest: self
                    .health
                    .reported_store(s.server, id)
                    .map_or_else(Vec::new, |r| self.largest_volumes(r)),
            }
        };
        Some((stores.into_iter().map(view).collect(), next))
    }

    pub fn hosts(&self, name: &str, page: Page<'_>) -> Listed<HostView> {
        let is_uuid = |(_, h): &(&HostId, &Host)| h.uuid.to_string() == name;
        let hosts = resolve(&self.state.hosts, name, is_uuid, |h| &h.name);
        let (hosts, next) = page.select(hosts, |_| 1)?;
        let holds = |(_, v): &(&VolumeId, &Volume), id| v.may_have_device(id);
        let views = hosts.into_iter().map(|(id, h)| HostView {
            id,
            uuid: h.uuid,
            name: h.name.clone(),
            host_nqn: h.host_nqn.clone(),
            liveness: if h.is_standard() {
                Liveness::Unknown
            } else {
                self.health.liveness(self.now, Reporter::Host(id))
            },
            volumes: count(
                self.state
                    .volumes
                    .by_key(VolumeKey::Host(id))
                    .filter(|volume| holds(volume, id)),
            ),
            standard: h.is_standard(),
        });
        Some((views.collect(), next))
    }

    pub fn volumes(&self, name: &str, page: Page<'_>) -> Listed<VolumeView> {
        let (volumes, next) = page.select(self.volumes_named(name), |_| 1)?;
        let views = volumes.into_iter().map(|(id, volume)| {
            let mut view = self.volume(id, volume);
            if !name.is_empty() {
                view.guesses.ranges.clone_from(&volume.guesses.ranges);
            }
            view
        });
        Some((views.collect(), next))
    }

    /// Iterates over all volumes that are not deleted.
    fn live_volumes(&self) -> impl Iterator<Item = VolumeView> {
        let live = self.state.volumes.iter().filter(|(_, v)| !v.is_deleted());
        live.map(|(id, v)| self.volume(*id, v))
    }

    /// Returns the volumes with this name or ID, or all volumes if it is empty. Deleted volumes of the same name come
    /// last.
    fn volumes_named(&self, name: &str) -> Vec<(VolumeId, &Volume)> {
        let all = &self.state.volumes;
        if name.is_empty() {
            return all.iter().map(|(id, v)| (*id, v)).collect();
        }
        let id = Uuid::try_parse(name).map(|id| VolumeId(id.into_bytes()));
        if let Ok(id) = id
            && let Some(volume) = all.get(&id)
        {
            return vec![(id, volume)];
        }
        let found = all.by_key(VolumeKey::Name(name.to_owned()));
        let mut found: Vec<_> = found.map(|(id, v)| (*id, v)).collect();
        found.sort_by_key(|(_, v)| v.is_deleted());
        found
    }

    pub(crate) fn volume(&self, id: VolumeId, volume: &Volume) -> VolumeView {
        let host = |id| self.state.host_name(id);
        let snapshot = |origin| self.state.snapshot_name(origin);
        let holder = volume.attachment.map(|a| a.host);
        let resilver_server = volume.offline_resilver;
        let resilver_server = resilver_server.map(|it| self.state.server_name(it.server));
        let reporter = reporter_of(volume);
        let domain = self.state.domain_of(volume);
        let restore = volume.instant_restore.as_ref();
        let pending = volume.pending_snapshot();
        let target = volume.rollback.map(|it| &volume.snapshots[&it.to]);
        VolumeView {
            id,
            name: volume.name.clone(),
            map: shown_map(volume),
            set: volume.set.0,
            min_in_sync: volume.min_in_sync,
            open_access: volume.open_access,
            growing_to: volume.growing_to.unwrap_or(0),
            phase: volume.phase,
            desired_on: volume.desired.map(host).unwrap_or_default(),
            held_by: holder.map(host).unwrap_or_default(),
            epoch: volume.epoch,
            seq: volume.seq,
            slices: self.slices(volume),
            report: reporter.and_then(|r| self.health.volume(r, id)).cloned(),
            holder_liveness: reporter
                .map_or(Liveness::Unknown, |r| self.health.liveness(self.now, r)),
            resilver_server: resilver_server.unwrap_or_default(),
            head: volume.head,
            snapshots: count(volume.snapshots.keys()),
            pending_snapshot: pending.map(|(_, s)| s.name.clone()).unwrap_or_default(),
            pending_for: self.pending_for(volume),
            rolls_back_to: target.map(|s| s.name.clone()).unwrap_or_default(),
            shows: volume.origin.map(snapshot).unwrap_or_default(),
            clone_of: volume.clone_of.map(snapshot).unwrap_or_default(),
            labels: volume.labels.clone(),
            trash: volume.trash,
            retired: volume.retired,
            content: volume.content,
            published_on: volume.published.map(host).unwrap_or_default(),
            begins_with: volume.clone_of,
            domain: domain.map(ToString::to_string).unwrap_or_default(),
            restores_from: restore.map(|r| r.backup.clone()).unwrap_or_default(),
            backups: volume.backups.iter().map(backup_view).collect(),
            unverified: self.verification_blockers(id, volume),
            via: volume.via,
            sector_size: volume.sector_size,
            runs: volume.runs.values().cloned().collect(),
            reverted: volume.reverted,
            s3_replica: self.s3_replica(id, volume),
            clone_depth: u8::try_from(self.state.clone_depth(volume)).unwrap_or(u8::MAX),
            flatten: self.flatten_progress(volume),
            keep_slow_replicas: volume.keep_slow_replicas,
            auto_stride: volume.stride_mode.is_auto(),
            renames: volume.renames,
            unfinished: volume.unfinished,
            slow_stores: self.slow_stores_of(id, volume),
            guesses: GuessesView::summary(&volume.guesses),
            reservation: volume.reservation,
            durable_checksums: volume.durable_checksums,
            unreserved_stores: self.unreserved_stores(volume),
            pool: volume.pool.clone(),
            changing_pool: volume.changing_pool,
            outside_pool: self.state.stores_outside_pool(volume),
            iops_max: volume.iops_max,
            bytes_per_s_max: volume.bytes_per_s_max,
            vm: volume.vm,
            pair: self.pair_view(id, volume),
        }
    }

    fn pending_for(&self, volume: &Volume) -> String {
        let Some(part) = volume.pending_part() else {
            return String::new();
        };
        let behind = self.state.behind_in_group(part.group, part.step);
        let others = behind.filter(|other| *other != &volume.name);
        others.map(String::as_str).collect::<Vec<_>>().join(", ")
    }

    /// Lists snapshots. `name` is empty for all of them, the name of a volume, or `VOLUME@NAME`.
    pub fn snapshots(&self, name: &str, page: Page<'_>) -> Listed<SnapshotView> {
        let (volume, only) = match name.split_once('@') {
            Some((volume, only)) => (volume, Some(only)),
            None => (name, None),
        };
        let volumes = self.volumes_named(volume);
        let (volumes, next) = page.select(volumes, |v| v.snapshots.len())?;
        let all = volumes
            .into_iter()
            .flat_map(|(id, v)| v.snapshots.iter().map(move |s| (id, v, s)));
        let ours = all.filter(|(_, _, (_, s))| only.is_none_or(|name| s.name == name));
        let ours = ours.filter(|(_, _, (_, s))| !s.aborted);
        let views = ours.map(|(id, v, snapshot)| snapshot_view(id, v, snapshot));
        Some((views.collect(), next))
    }

    /// Lists a volume's slices. A store that was reverted to an old image is shown as out of sync, even while it is
    /// still in the in-sync set.
    fn slices(&self, volume: &Volume) -> Vec<SliceView> {
        let in_sync = &volume.isr - &volume.reverted_stores;
        let joining: Vec<ReplicaId> = joining_replicas(volume).collect();
        let slices = slices_read(self.state, volume).iter().filter_map(|nsid| {
            let slice = self.state.slices.get(nsid)?;
            let store = self.state.store(slice.store.real_id())?;
            let server = self.state.servers.get(&store.server)?;
            let report = self
                .health
                .reported_store(store.server, slice.store.real_id());
            let corrupt = report.and_then(|r| r.corrupt_slices.iter().find(|c| c.nsid == *nsid));
            let is_divergent = self.state.is_divergent(slice);
            let obstacle =
                || control_state::recreation_obstacle(self.state, slice.volume, slice.store);
            Some(SliceView {
                nsid: *nsid,
                store: slice.store,
                server: store.server,
                server_name: server.name.clone(),
                address: match is_divergent {
                    true => UNREACHABLE_ADDRESS,
                    false => self.state.address_of(store)?,
                },
                position: slice.position,
                confirmed: slice.confirmed,
                size_blocks: slice.size_blocks,
                in_sync: in_sync.contains(&slice.store) && !volume.is_held(slice.store),
                leaving: volume.leaving.contains(&slice.store),
                joining: joining.contains(&slice.store),
                layer: volume.map.group_of_slot(slice.position).replica_set,
                liveness: match enabled(Mechanism::ReplicaLiveness) {
                    true => self.replica_liveness(slice.store.real_id(), store.server),
                    false => Liveness::Online,
                },
                full: report.is_some_and(|report| is_full_for(report, *nsid, volume.reservation)),
                restore_blocked: self.is_restore_blocked(slice, store.server),
                recreation_obstacle: is_divergent.then(obstacle).flatten().unwrap_or_default(),
                hold: volume.holds.get(&slice.store).copied(),
                corrupt_blocks: corrupt.map_or(0, |c| c.corrupt_blocks),
                lost_blocks: corrupt.map_or(0, |c| c.lost_blocks),
                has_needed_blocks: corrupt.is_some_and(|c| c.has_needed_blocks),
            })
        });
        slices.collect()
    }

    /// Returns whether a slice still lacks data of an instant restore, and its storaged cannot fetch it from the
    /// bucket.
    fn is_restore_blocked(&self, slice: &Slice, server: ServerId) -> bool {
        let report = self.health.reported_store(server, slice.store.real_id());
        report.is_some_and(|r| {
            r.not_restored
                .iter()
                .any(|failure| failure.volume == slice.volume)
        })
    }

    pub fn health_summary(&self, unix_ms: u64) -> HealthSummary {
        let schedules: Vec<_> = self.state.schedules().cloned().collect();
        summarize(self.live_volumes(), &schedules, unix_ms)
    }

    pub fn cluster_health(&self) -> Option<ClusterHealth> {
        let (mut volumes, mut with_s3_replica) = (Vec::new(), Vec::new());
        let mut guessed_bytes = Vec::new();
        for v in self.live_volumes() {
            let Some(found) = assess(&v) else { continue };
            volumes.push((v.id, v.name.clone(), found));
            guessed_bytes.push((v.name.clone(), v.guesses.bytes));
            with_s3_replica.extend(v.s3_replica.is_some().then_some(v));
        }
        let moves = match self.state.level() >= Level(12) {
            true => self.moves(&BTreeSet::new(), false, None).ok()?,
            false => Vec::new(),
        };
        Some(ClusterHealth {
            servers: self.servers("", Page::ALL)?.0,
            stores: self.stores("", Page::ALL)?.0,
            volumes,
            with_s3_replica,
            guessed_bytes,
            moves,
        })
    }

    pub fn running_resilvers(&self) -> Vec<ResilverView> {
        self.health
            .running_resilvers()
            .map(|r| self.resilver(r))
            .collect()
    }

    /// Returns the ended resilvers, oldest first.
    pub fn ended_resilvers(&self) -> Vec<ResilverView> {
        self.health.history().map(|r| self.resilver(r)).collect()
    }

    fn resilver(&self, report: &ResilverReport) -> ResilverView {
        ResilverView {
            volume_name: self.state.volume_name(report.volume),
            store_name: self.state.store_name(report.store.real_id()),
            report: *report,
        }
    }

    /// Returns the stores that must get no new replicas: faulted, above the high-water mark, or on a server that does
    /// not report.
    pub fn stores_to_avoid(&self) -> BTreeSet<StoreId> {
        let high_water = self.state.space_limits().high_water_percent;
        let full = self.health.filling_stores(high_water);
        let stores = self.state.stores.iter();
        let lost = stores.filter(|(id, s)| self.health.is_faulted(self.now, s.server, **id));
        self.silent_stores()
            .chain(full)
            .chain(lost.map(|(id, _)| *id))
            .collect()
    }

    /// Iterates over the stores of servers that are suspect or offline.
    pub(crate) fn silent_stores(&self) -> impl Iterator<Item = StoreId> {
        let stores = self.state.stores.iter();
        let silent = stores.filter(|(_, s)| self.server_liveness(s.server) >= Liveness::Suspect);
        silent.map(|(id, _)| *id)
    }

    /// Returns the size of the largest volume with these settings that can be placed.
    pub fn largest_volume_bytes(&self, new: &NewVolume) -> Result<u64, Refusal> {
        let taken = self.taken_bytes();
        let fits = |size_bytes: u64| {
            let new = NewVolume {
                size_bytes,
                ..new.clone()
            };
            self.covered(new, &taken)
        };
        let step = new.shard_bytes.max(limits::VOLUME_BYTES_MIN);
        match fits(step) {
            Ok(_) => {}
            Err(refusal) if refusal.code == RefusalCode::Invalid => return Err(refusal),
            Err(_) => return Ok(0),
        }
        // Binary search, in steps: `most` fits and `more` does not.
        let (mut most, mut more) = (1, limits::VOLUME_BYTES_MAX / step + 1);
        while more - most > 1 {
            let middle = u64::midpoint(most, more);
            if fits(middle * step).is_ok() {
                most = middle;
            } else {
                more = middle;
            }
        }
        Ok(most * step)
    }

    pub fn plan(&self, new: &NewVolume) -> Result<PlanView, Refusal> {
        let mut new = new.clone();
        let uncovering = self.stores_to_avoid_for(&new)?;
        new.avoid.extend(uncovering);
        let choice = plan_volume(self.state, &new)?;
        let servers: Vec<ServerId> = choice
            .stores
            .iter()
            .map(|s| self.state.stores[s].server)
            .collect();
        let total = count(self.state.servers.values());
        let seen = forecast(&choice, &servers, total);
        Ok(PlanView {
            reused_set: choice.reused.unwrap_or(0),
            shape: choice.shape,
            stores: choice.stores,
            server_names: servers.iter().map(|s| self.state.server_name(*s)).collect(),
            slice_bytes: choice.slice_bytes,
            copysets: seen.copysets,
            loss_probability: seen.loss_probability.to_vec(),
            resilver_seconds: seen.resilver_s,
        })
    }
}

/// Looks up a UUID, then a name, then an id; an empty string selects everything.
///
/// The UUID comes first, so that a command cannot reach another object that was named like that UUID. A name comes
/// before an id, because an operator who names a server `server-2` means that server.
fn resolve<'a, K: Copy + ToString, V>(
    all: &'a BTreeMap<K, V>,
    wanted: &str,
    is_uuid: impl Fn(&(&'a K, &'a V)) -> bool,
    name: impl Fn(&'a V) -> &'a str,
) -> Vec<(K, &'a V)> {
    let with_id = |(id, value): (&K, &'a V)| (*id, value);
    if wanted.is_empty() {
        return all.iter().map(with_id).collect();
    }
    if let Some(one) = all.iter().find(is_uuid) {
        return vec![with_id(one)];
    }
    let named = all.iter().filter(|(_, v)| name(v) == wanted);
    let named: Vec<_> = named.map(with_id).collect();
    if named.is_empty() {
        let of_id = all.iter().filter(|(id, _)| id.to_string() == wanted);
        return of_id.map(with_id).collect();
    }
    named
}

fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{server_report, view};
    use crate::health_reports::HealthReports;
    use control_api::StoreHealth;
    use control_state::Command;
    use control_state::fixtures::{TestCluster, VOL};
    use shardmap::units::Moment;

    #[test]
    fn a_reverted_store_is_not_listed_as_in_sync() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let store = StoreId(2);
        it.run(Command::ReportReverted { store });
        let health = HealthReports::new(10, 30);
        let view = view(&it.state, &health, 0);
        let seen = view.volumes("", Page::ALL).unwrap().0.remove(0).slices;
        let seen: Vec<bool> = seen.iter().map(|slice| slice.in_sync).collect();
        assert_eq!(seen, [true, false, true]);
    }

    #[test]
    fn a_replica_is_not_online_until_its_server_lists_the_store() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let mut health = HealthReports::new(10, 30);
        let mut after_report = |now_ms: u64, run: u128, stores| {
            let report = control_api::Report {
                run: uuid::Uuid::from_u128(run),
                ..server_report(1, stores)
            };
            health.on_report(Moment(0).plus_ms(now_ms), 1, report);
            let listed = view(&it.state, &health, now_ms).volumes("", Page::ALL);
            let slices = listed.unwrap().0.remove(0).slices;
            let first = slices.iter().find(|slice| slice.store == ReplicaId(1));
            first.unwrap().liveness
        };
        assert_eq!(after_report(0, 1, Vec::new()), Liveness::Unknown);
        assert_eq!(after_report(10, 1, Vec::new()), Liveness::Suspect);
        // A server that keeps restarting without its disk never reaches the timeout.
        for run in 2..6 {
            let now_ms = u64::try_from(run).unwrap() * 8;
            assert_eq!(after_report(now_ms, run, Vec::new()), Liveness::Unknown);
        }
        let store = StoreReport {
            store: StoreId(1),
            health: StoreHealth::Online,
            ..StoreReport::default()
        };
        assert_eq!(after_report(48, 6, vec![store]), Liveness::Online);
    }

    #[test]
    fn the_largest_reported_size_fits_and_one_more_shard_does_not() {
        let mut it = TestCluster::with_servers(3);
        let kind = control_state::fixtures::volume("v");
        let health = HealthReports::new(10, 30);
        let size_bytes = view(&it.state, &health, 0)
            .largest_volume_bytes(&kind)
            .unwrap();
        let of_size = |size_bytes| {
            Command::CreateVolume(NewVolume {
                size_bytes,
                ..kind.clone()
            })
        };
        let more = size_bytes + kind.shard_bytes;
        assert_eq!(it.refused(of_size(more)), RefusalCode::NoRoom);
        it.run(of_size(size_bytes));
        assert!(it.state.volumes.contains_key(&VOL));
        let four = NewVolume {
            replicas: 4,
            ..kind
        };
        assert_eq!(
            view(&it.state, &health, 0).largest_volume_bytes(&four),
            Ok(0)
        );
    }

    /// The server reports only its other store, so this disk is missing.
    #[test]
    fn a_store_that_its_server_does_not_report_gets_no_new_slices() {
        let mut it = TestCluster::with_servers(3);
        it.run(control_state::fixtures::store(4, 1));
        let mut health = HealthReports::new(10, 30);
        let report_of = |stores: &[(u32, StoreHealth)]| {
            let reported = stores.iter().map(|(store, health)| StoreReport {
                store: StoreId(*store),
                health: *health,
                ..StoreReport::default()
            });
            server_report(1, reported.collect())
        };
        for (reported, avoid) in [
            (
                &[(1, StoreHealth::Online), (4, StoreHealth::Online)][..],
                &[][..],
            ),
            (&[(4, StoreHealth::Online)], &[1]),
            (&[(1, StoreHealth::Online), (4, StoreHealth::Faulted)], &[4]),
        ] {
            health.on_report(Moment(0), 1, report_of(reported));
            let avoided = view(&it.state, &health, 0).stores_to_avoid();
            assert_eq!(
                avoided,
                control_state::fixtures::stores(avoid),
                "{reported:?}"
            );
        }
    }

    #[test]
    fn a_lookup_prefers_a_uuid_to_a_name_and_a_name_to_an_id() {
        let all = BTreeMap::from([(1, "2"), (2, "other"), (3, "other"), (4, "uuid-3")]);
        let found = |wanted: &str| {
            let is_uuid = |(id, _): &(&i32, &&str)| format!("uuid-{id}") == wanted;
            let found = resolve(&all, wanted, is_uuid, |name| name);
            found.into_iter().map(|(id, _)| id).collect::<Vec<_>>()
        };
        assert_eq!(found("uuid-3"), [3]);
        assert_eq!(found("2"), [1]);
        assert_eq!(found("3"), [3]);
        assert_eq!(found("other"), [2, 3]);
        assert_eq!(found(""), [1, 2, 3, 4]);
        assert!(found("5").is_empty());
    }
}
