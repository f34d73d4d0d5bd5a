//! Lists, in order, what the operator must do after a recovery or restore of metad until the cluster is fully
//! operational.

use crate::admission::Admission;
use crate::assessment::{adoption_problem, verification_failure};
use crate::copies::is_absent;
use crate::findings::{Finding, Level};
use crate::listings::Listings;
use crate::problem::Problem;
use crate::text::{count_of, time};
use control_api::{MemberView, StoreView, VolumeView};
use control_state::limits::RESTORE_HOLD_S;
use control_state::{Phase, Trash};
use shardmap::units::StoreId;
use std::collections::{BTreeMap, BTreeSet};

/// The lineage of a cluster that was never recovered or restored.
const FIRST_LINEAGE: u16 = 1;

/// Returns whether a member is expected to join and has not done so yet.
pub(crate) fn is_waiting(member: &&MemberView) -> bool {
    member.role == "waiting"
}

fn store_remedy(store: StoreId, server: &str, admission: &Admission) -> String {
    if let Some(lockout) = admission.server(server) {
        return format!(
            "metad refuses {server}, because {}; {}",
            lockout.cause(),
            lockout.remedy()
        );
    }
    let if_moved = admission.moved_disk_advice(&store);
    format!(
        "{if_moved}start storaged on {server}, or, if {store} is permanently lost, run `ubsctl store give-up {store}`"
    )
}

fn host_remedy(host: &str, admission: &Admission) -> String {
    let first = match admission.host(host) {
        Some(lockout) => format!(
            "metad refuses {host}, because {}; {}",
            lockout.cause(),
            lockout.remedy()
        ),
        None => format!("make sure that clientd is running on {host}"),
    };
    format!(
        "{first}; it reclaims a volume that is in use there; if its log shows that metad refuses that, run \
         `ubsctl volume attach VOLUME --on {host}`, with --vm for a running guest's disk; if \
         {host} is permanently lost, run `ubsctl host rm {host}`"
    )
}

/// Lists what keeps the replicas of a volume from being verified.
pub(crate) fn verification_problems(v: &VolumeView, admission: &Admission) -> Vec<Problem> {
    let Some(doubt) = &v.unverified else {
        return Vec::new();
    };
    let stores = doubt.awaited.iter().map(|store| {
        let server = server_of(v, *store);
        let what = format!("its verification needs {store} on {server}");
        Problem::new(what, store_remedy(*store, server, admission))
    });
    let hosts = doubt.users.iter().map(|host| {
        let what = format!("{host} may still be using it from before the restore of metad");
        Problem::new(what, host_remedy(host, admission))
    });
    let mut problems: Vec<Problem> = stores.chain(hosts).collect();
    if let Some((cause, remedy)) = doubt.adoption.split_once("; ") {
        problems.push(Problem::new(
            format!("metad was restored, and {cause}"),
            remedy,
        ));
    } else if let Some(reason) = verification_failure(v) {
        let what = "its verification after the restore of metad has failed";
        problems.push(Problem::new(what, after_failed_verification(v, reason)));
    }
    if problems.is_empty() {
        let remedy = format!(
            "the verification is in progress, but never finishes if the volume was deleted after the metadata \
             backup; in that case run {}",
            how_to_delete(v)
        );
        let what = "its verification after the restore of metad has not finished";
        problems.push(Problem::new(what, remedy));
    }
    problems.extend(v.slices.iter().filter(|s| is_absent(v, s)).map(|s| {
        let (store, server) = (s.store.real_id(), &s.server_name);
        let what =
            format!("{store} on {server} does not have the replica that the metadata backup lists");
        Problem::new(
            what,
            "if the replica has moved, `ubsctl store leftovers` lists it",
        )
    }));
    problems
}

/// The remedy for an unverified volume that could not be opened. The daemon's message names the stores concerned.
fn after_failed_verification(v: &VolumeView, reason: &str) -> String {
    format!(
        "opening it failed ({reason}). If its stores are online and that error suggests no command, see `ubsctl \
         store leftovers`, or restore the volume with `ubsctl backup restore` and delete this one with {}",
        how_to_delete(v)
    )
}

/// The command that deletes a volume permanently, whether it is verified or not, and in the trash or not.
pub(crate) fn how_to_delete(v: &VolumeView) -> String {
    format!(
        "`ubsctl volume delete {} --now --with-snapshots --yes`",
        v.id
    )
}

fn server_of(v: &VolumeView, store: StoreId) -> &str {
    let mut slices = v.slices.iter();
    let slice = slices.find(|slice| slice.store.real_id() == store);
    slice.map_or("another server", |slice| &slice.server_name)
}

fn member_step(member: &MemberView, admission: &Admission) -> String {
    let (id, address, note) = (member.id, &member.address, &member.note);
    let step = format!("member {id} of metad, at {address}: it {note}");
    if !admission.is_secure {
        return step;
    }
    format!(
        "{step}; if it is running and its log says that it lacks the cluster key, run `ubsctl token metad --for {id}` \
         on a member that has the key, and `ubsctl join` on member {id}"
    )
}

pub(crate) fn finding(listings: &Listings) -> Option<Finding> {
    let unverified: Vec<&VolumeView> = listings
        .volumes
        .iter()
        .filter(|v| v.unverified.is_some())
        .collect();
    let waiting: Vec<&MemberView> = listings.members.iter().filter(is_waiting).collect();
    let mut steps: Vec<String> = waiting
        .iter()
        .map(|m| member_step(m, &listings.admission))
        .collect();
    steps.extend(by_obstacle(&unverified, &listings.admission));
    steps.extend(
        unverified
            .iter()
            .filter(|v| adoption_problem(v).is_none())
            .filter_map(|v| {
                let remedy = after_failed_verification(v, verification_failure(v)?);
                Some(format!("volume {}: {remedy}", v.name))
            }),
    );
    if steps.is_empty() && unverified.is_empty() {
        return None;
    }
    let count = |count: usize, one: &str| match count {
        0 => None,
        1 => Some(format!("1 {one}")),
        _ => Some(format!("{count} {one}s")),
    };
    let members = count(waiting.len(), "member").map(|n| format!("{n} of metad waiting to join"));
    let volumes = count(unverified.len(), "volume").map(|n| format!("{n} not verified"));
    let missing: Vec<String> = members.into_iter().chain(volumes).collect();
    let since = match listings.cluster.lineage > FIRST_LINEAGE {
        true => "metad was restored, and the recovery is incomplete: ",
        false => "",
    };
    let numbered = (1..).zip(steps).map(|(i, step)| format!("{i}. {step}"));
    let mut numbered: Vec<String> = numbered.collect();
    let level = match numbered.is_empty() {
        true => {
            numbered
                .push("no action is needed: the volumes are being verified one at a time".into());
            Level::Hint
        }
        false => Level::Warning,
    };
    let found = format!("{since}{}", missing.join(", "));
    Some(Finding::new(level, "recovery", found, numbered.join("\n")))
}

/// Lists the deletions that the last restore of metad has postponed, so that the operator can repeat lost commands in
/// time.
pub(crate) fn postponed_deletions(listings: &Listings) -> Vec<Finding> {
    let restored = listings.cluster.restored_unix_ms;
    let kept = listings
        .volumes
        .iter()
        .filter(|v| v.phase != Phase::Deleting);
    let in_trash = kept.filter_map(|v| {
        let was_in_backup = |trash: &Trash| restored > 0 && trash.since_unix_ms <= restored;
        let (trash, name) = (v.trash?, &v.name);
        let found = if v.unverified.is_some() && !v.open_access {
            format!("volume {name} is in the trash, and does not expire until it is verified after the restore of metad")
        } else if was_in_backup(&trash) {
            format!(
                "volume {name} was deleted when the metadata backup was made, but may have been restored and used since; \
                 it is kept at least until {}",
                time(trash.until_unix_ms)
            )
        } else {
            return None;
        };
        let remedy = format!(
            "keep it with `ubsctl volume restore {name}`, or delete it permanently with {}",
            how_to_delete(v)
        );
        Some(Finding::new(Level::Warning, "recovery", found, remedy))
    });
    let mut tasks = listings.schedules.tasks.iter();
    let is_held = tasks.any(|task| task.keep_before_unix_ms > 0 && !task.retention.keeps_all());
    let retention = is_held.then(|| {
        let until = time(restored + RESTORE_HOLD_S * 1000);
        let found = format!(
            "at least until {until}, schedules delete no snapshot or backup from before the restore of metad"
        );
        let remedy = "check `ubsctl schedule ls`, and repeat changes that were made after the metadata backup";
        Finding::new(Level::Hint, "recovery", found, remedy)
    });
    in_trash.chain(retention).collect()
}

/// Reports replicas that metad has no record of, such as those of volumes created after its metadata backup.
pub(crate) fn unknown_replicas(stores: &[StoreView]) -> Option<Finding> {
    let (mut count, mut places, mut volumes) = (0, Vec::new(), BTreeSet::new());
    for store in stores {
        if let Some(report) = store.report.as_ref().filter(|r| r.unknown_slices > 0) {
            count += report.unknown_slices as usize;
            places.push(format!("{} on {}", store.id, store.server_name));
            volumes.extend(report.unknown_volumes.iter().map(ToString::to_string));
        }
    }
    let volumes: Vec<&str> = volumes.iter().map(String::as_str).collect();
    let found = format!(
        "metad has no record of {} on {}, including those of {}. They were created after the metadata backup that metad was \
         restored from, left out by a rebuild of metad, or deleted while the store was reverted or removed. \
         They are never deleted automatically",
        count_of(count, "replica"),
        places.join(", "),
        volume_names(&volumes)
    );
    let remedy = "`ubsctl store leftovers` lists them, and says how to adopt or delete them";
    (count > 0).then(|| Finding::new(Level::Warning, "recovery", found, remedy))
}

/// Lists the stores and hosts that block verifications. Stores come first, because the hosts need them too.
fn by_obstacle(unverified: &[&VolumeView], admission: &Admission) -> Vec<String> {
    let mut stores: BTreeMap<(StoreId, &str), Vec<&str>> = BTreeMap::new();
    let mut hosts: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut adoptions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for v in unverified {
        if let Some(problem) = adoption_problem(v) {
            adoptions.entry(problem).or_default().push(&v.name);
        }
        for store in v.unverified.iter().flat_map(|doubt| &doubt.awaited) {
            let server = server_of(v, *store);
            stores.entry((*store, server)).or_default().push(&v.name);
        }
        for host in v.unverified.iter().flat_map(|doubt| &doubt.users) {
            hosts.entry(host).or_default().push(&v.name);
        }
    }
    let stores = stores.into_iter().map(|((store, server), volumes)| {
        let volumes = volume_names(&volumes);
        format!(
            "{store}, for {volumes}: {}",
            store_remedy(store, server, admission)
        )
    });
    let hosts = hosts.into_iter().map(|(host, volumes)| {
        format!(
            "{host}, which may still use {}: {}",
            volume_names(&volumes),
            host_remedy(host, admission)
        )
    });
    let adoptions = adoptions
        .into_iter()
        .map(|(problem, volumes)| format!("{}: {problem}", volume_names(&volumes)));
    stores.chain(adoptions).chain(hosts).collect()
}

/// Returns the names of the first few volumes, and the number of the others.
fn volume_names(volumes: &[&str]) -> String {
    const LISTED_MAX: usize = 4;
    let named = volumes.iter().take(LISTED_MAX).copied();
    let named = named.collect::<Vec<_>>().join(", ");
    match volumes.len().saturating_sub(LISTED_MAX) {
        0 => format!("volume {named}"),
        others => format!("volume {named} and {others} others"),
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::volume;
    use control_api::{ClusterView, VerificationBlockers};

    fn listings_with(volumes: Vec<VolumeView>) -> Listings {
        Listings {
            cluster: ClusterView {
                lineage: 8,
                ..ClusterView::default()
            },
            volumes,
            ..Listings::default()
        }
    }

    #[test]
    fn the_remaining_steps_after_a_recovery_are_listed_in_order() {
        let named = |name: &str, awaited: &[u32], users: &[&str]| {
            let doubt = VerificationBlockers {
                absent: [].into(),
                adoption: String::new(),
                awaited: awaited.iter().copied().map(StoreId).collect(),
                users: users.iter().map(ToString::to_string).collect(),
            };
            VolumeView {
                name: name.into(),
                unverified: Some(doubt),
                ..volume([true; 3])
            }
        };
        let member = |id, role: &str| MemberView {
            id,
            address: format!("h{id}:1"),
            incarnation: 0,
            role: role.into(),
            note: "is to take part: start it".into(),
        };
        let mut listings = listings_with(vec![
            named("a", &[3], &["h"]),
            named("b", &[3], &[]),
            named("c", &[], &[]),
        ]);
        listings.members = vec![member(1, "leader"), member(2, "waiting")];
        let found = finding(&listings).unwrap();
        assert_eq!(found.level, Level::Warning);
        assert!(
            found
                .found
                .ends_with("1 member of metad waiting to join, 3 volumes not verified")
        );
        let steps: Vec<&str> = found.remedy.lines().collect();
        assert_eq!(steps.len(), 3, "{steps:?}");
        assert!(steps[0].starts_with("1. member 2 of metad, at h2:1: it is to take part"));
        assert!(steps[1].starts_with("2. store-3, for volume a, b: start storaged on s3"));
        assert!(steps[2].starts_with("3. h, which may still use volume a: "));
        listings.members.pop();
        listings.volumes.drain(..2);
        assert_eq!(finding(&listings).unwrap().level, Level::Hint);
        listings.volumes.clear();
        assert_eq!(finding(&listings), None);
    }

    #[test]
    fn only_volumes_that_were_in_the_trash_before_the_restore_are_listed() {
        let deleted = |name: &str, since_unix_ms| VolumeView {
            name: name.into(),
            trash: Some(Trash {
                since_unix_ms,
                until_unix_ms: 9_000,
            }),
            ..volume([true; 3])
        };
        let mut listings = listings_with(vec![
            deleted("before", 1_000),
            deleted("after", 3_000),
            volume([true; 3]),
        ]);
        assert_eq!(postponed_deletions(&listings), []);
        listings.cluster.restored_unix_ms = 2_000;
        let found = postponed_deletions(&listings);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].remedy.contains("`ubsctl volume restore before`"));
        listings.volumes[1].unverified = Some(VerificationBlockers {
            absent: [].into(),
            adoption: String::new(),
            awaited: Vec::new(),
            users: Vec::new(),
        });
        let unverified = &postponed_deletions(&listings)[1];
        assert!(
            unverified
                .found
                .contains("after is in the trash, and does not expire")
        );
        assert!(unverified.remedy.ends_with("--now --with-snapshots --yes`"));
    }

    #[test]
    fn replicas_that_metad_does_not_know_are_reported() {
        let mut stores = [crate::fixtures::store(50, 0)];
        assert_eq!(unknown_replicas(&stores), None);
        let (id, report) = (volume([true; 3]).id, stores[0].report.as_mut().unwrap());
        (report.unknown_slices, report.unknown_volumes) = (2, [id].into());
        let found = unknown_replicas(&stores).unwrap().found;
        let expected = format!("2 replicas on store-3 on s3, including those of volume {id}.");
        assert!(found.contains(&expected), "{found}");
    }
}
