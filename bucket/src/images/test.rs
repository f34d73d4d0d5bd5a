//! Tests of metadata backups: names, retention, and the recovery point objective under leader changes and bucket
//! faults.

use super::core::{Ask, Choice, Done, ImageId, NoImage, Shipper, choose, surplus};
use super::*;
use crate::listed::uuids;
use crate::memory::{Faults, Memory};
use crate::{Bucket as _, Fault};
use bytes::Bytes;
use futures::executor::block_on;
use shardmap::units::Moment;
use std::collections::BTreeSet;
use uuid::Uuid;

const CLUSTER: Uuid = Uuid::from_u128(5);
/// The recovery point objective: every change older than this must be in the bucket.
const RPO_MS: u64 = 10_000;

fn image(lineage: u16, index: u64, at_unix_s: u64) -> ImageId {
    ImageId {
        lineage,
        index,
        at_unix_s,
        level: 12,
        member: 1,
    }
}

#[test]
fn image_names_round_trip_and_sort_in_id_order() {
    let images = [
        image(1, 9, 5),
        image(1, 10, 4),
        image(2, 3, 1),
        image(10, 0, 0),
    ];
    let names: Vec<String> = images.iter().map(ToString::to_string).collect();
    assert!(names.is_sorted(), "{names:?}");
    for (image, name) in images.iter().zip(&names) {
        assert_eq!(name.parse(), Ok(*image));
    }
    for wrong in ["", "1/2-3-4-5", "00001/x", &format!("{}-6", names[0])] {
        assert_eq!(wrong.parse::<ImageId>(), Err(NoImage), "{wrong}");
    }
}

#[test]
fn retention_keeps_hourly_and_daily_images() {
    // One backup every ten minutes, for a hundred days.
    let mut images = BTreeSet::new();
    for n in 0..100 * 144 {
        images.insert(image(1, n, n * 600));
        if let Some(old) = surplus(&images) {
            images.remove(&old);
        }
    }
    let now = (100 * 144 - 1) * 600;
    let within = |from_s: u64, to_s: u64| {
        let times = images.iter().map(|i| now - i.at_unix_s);
        times.filter(|age| (from_s..to_s).contains(age)).count()
    };
    assert!(images.len() <= 180, "{}", images.len());
    assert_eq!(within(0, 16 * 3600), 96, "all of the newest");
    for hour in 17..47 {
        assert!(
            within(hour * 3600, (hour + 1) * 3600) > 0,
            "{hour} hours ago"
        );
    }
    for day in 3..29 {
        assert!(
            within(day * 86_400, (day + 1) * 86_400) > 0,
            "{day} days ago"
        );
    }
}

#[test]
fn a_clock_jump_deletes_no_recent_image() {
    let mut images: BTreeSet<_> = (0..200).map(|n| image(1, n, n * 3600)).collect();
    // The clock jumps ten years ahead, and then back.
    images.extend((200..220).map(|n| image(1, n, 315_360_000 + n)));
    images.extend((220..230).map(|n| image(1, n, n * 3600)));
    while let Some(old) = surplus(&images) {
        images.remove(&old);
    }
    assert!((130..230).all(|index| images.iter().any(|i| i.index == index)));
}

#[test]
fn retention_keeps_the_last_image_of_each_level_and_lineage() {
    let mut images: BTreeSet<_> = (0..300).map(|n| image(3, n, 1_000_000 + n)).collect();
    let (other_level, other_lineage) = (
        ImageId {
            level: 11,
            ..image(2, 7, 7)
        },
        image(1, 8, 8),
    );
    images.extend([other_level, other_lineage, image(1, 7, 7)]);
    while let Some(old) = surplus(&images) {
        images.remove(&old);
    }
    assert!(images.contains(&other_level) && images.contains(&other_lineage));
    assert_eq!(images.len(), 102);
}

#[test]
fn the_newest_image_is_chosen_unless_two_histories_are_recent() {
    let day = 86_400;
    let mut images = BTreeSet::from([image(1, 5, day), image(1, 6, 2 * day), image(9, 2, 4 * day)]);
    assert_eq!(choose(&images, None), Ok(image(9, 2, 4 * day)));
    assert_eq!(
        choose(&images, Some(image(1, 5, day))),
        Ok(image(1, 5, day))
    );
    let missing = image(1, 4, day);
    assert_eq!(
        choose(&images, Some(missing)),
        Err(Choice::NotThere(missing))
    );
    images.insert(image(1, 90, 4 * day + 60));
    let several = vec![image(9, 2, 4 * day), image(1, 90, 4 * day + 60)];
    assert_eq!(choose(&images, None), Err(Choice::Several(several)));
    assert_eq!(choose(&BTreeSet::new(), None), Err(Choice::None));
}

#[test]
fn clusters_and_lineages_are_found_among_unrelated_objects() {
    let memory = Memory::default();
    let other = Uuid::from_u128(u128::MAX);
    let put = |name: String| memory.tamper(&name, Some(Bytes::new()));
    (0..25).for_each(|n| put(image(1, n, n).object(CLUSTER)));
    put(image(7, 1, 1).object(other));
    put(format!("{CLUSTER}/vol/1/x"));
    put(format!("{CLUSTER}/meta/notes.txt"));
    put("something/else".into());
    block_on(async {
        assert_eq!(uuids(&memory, "").await.unwrap(), [CLUSTER, other]);
        assert_eq!(images(&memory, CLUSTER).await.unwrap().len(), 25);
        assert_eq!(last_lineage(&memory, CLUSTER).await.unwrap(), 1);
        record_lineage(&memory, CLUSTER, 70, "a test")
            .await
            .unwrap();
        assert_eq!(last_lineage(&memory, CLUSTER).await.unwrap(), 70);
        let again = record_lineage(&memory, CLUSTER, 70, "another").await;
        assert!(matches!(again, Err(Fault::AlreadyThere(_))));
        assert_eq!(last_lineage(&memory, other).await.unwrap(), 7);
    });
}

#[test]
fn a_cluster_has_the_name_in_its_newest_readable_image() {
    let memory = Memory::default();
    let put = |image: ImageId, object: Bytes| memory.tamper(&image.object(CLUSTER), Some(object));
    put(image(1, 1, 1), seal(CLUSTER, b"old"));
    put(image(1, 2, 2), seal(CLUSTER, b"new"));
    let sound = seal(CLUSTER, b"cut off");
    put(image(1, 3, 3), sound.slice(..sound.len() - 1));
    put(image(1, 4, 4), seal(Uuid::nil(), b"of another one"));
    let name_in = |content: &Bytes| String::from_utf8(content.to_vec()).ok();
    let known = block_on(known(&memory, name_in)).unwrap();
    assert_eq!(known.len(), 1);
    assert_eq!((known[0].name.as_str(), known[0].images.len()), ("new", 4));
}

/// A model of a cluster whose leaders upload metadata backups.
struct World {
    memory: Memory,
    random: fastrand::Rng,
    now: Moment,
    /// When each entry was committed.
    commits: Vec<Moment>,
    member: u64,
    shipper: Shipper,
    /// The time of the last leader change or failed request.
    well_since: Moment,
    /// The backup that the leader holds in memory. It is lost when the leader crashes.
    last: Option<ImageId>,
    sent: BTreeSet<ImageId>,
    /// All backups that ever reached the bucket, including those whose upload was not acknowledged.
    arrived: BTreeSet<ImageId>,
    deletions: usize,
    notes: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            memory: Memory::new(seed, Faults::default()),
            random: fastrand::Rng::with_seed(seed),
            now: Moment(0),
            commits: vec![Moment(0)],
            member: 1,
            shipper: Shipper::new(Moment(0), 0),
            well_since: Moment(0),
            last: None,
            sent: BTreeSet::new(),
            arrived: BTreeSet::new(),
            deletions: 0,
            notes: 0,
        }
    }

    fn committed(&self) -> u64 {
        self.commits.len() as u64 - 1
    }

    fn pass(&mut self, ms: u64) {
        self.now = self.now.plus_ms(self.random.u64(0..=ms));
    }

    /// Crashes the leader and elects another member.
    fn crash(&mut self) {
        self.member += 1;
        self.last = None;
        self.shipper = Shipper::new(self.now, self.committed());
        self.well_since = self.now;
    }

    fn commit(&mut self) {
        self.commits.push(self.now);
        self.shipper.committed(self.now, self.committed());
    }

    /// Performs at most one request. The leader may crash before the request, or before it sees the result.
    fn turn(&mut self, crashes: bool) {
        let Ok(ask) = self.shipper.next(self.now) else {
            return;
        };
        let dies = |random: &mut fastrand::Rng| crashes && random.u8(..100) < 3;
        if dies(&mut self.random) {
            return self.crash();
        }
        if ask == Ask::Send {
            self.last = Some(ImageId {
                member: self.member,
                ..image(1, self.committed(), self.now.0 / 1_000_000_000)
            });
        }
        let done = block_on(self.carry_out(ask));
        self.pass(800);
        if dies(&mut self.random) {
            return self.crash();
        }
        if done.is_err() {
            self.well_since = self.now;
        }
        self.notes += usize::from(self.shipper.done(self.now, ask, done).is_some());
    }

    async fn carry_out(&mut self, ask: Ask) -> Result<Done, Fault> {
        match ask {
            Ask::Send | Ask::SendAgain => {
                let image = self.last.expect("made before");
                let name = image.object(CLUSTER);
                let put = self.memory.put(&name, Bytes::new()).await;
                if self.memory.objects().contains_key(&name) {
                    self.arrived.insert(image);
                }
                put?;
                self.sent.insert(image);
                Ok(Done::Sent(image))
            }
            Ask::List => images(&self.memory, CLUSTER).await.map(Done::Listed),
            Ask::Delete(image) => {
                self.deletions += 1;
                self.memory.delete(&image.object(CLUSTER)).await?;
                Ok(Done::Deleted)
            }
        }
    }

    fn check(&self) {
        let there = self.memory.objects();
        for image in self.arrived.iter().rev().take(100) {
            assert!(
                there.contains_key(&image.object(CLUSTER)),
                "{image} was deleted"
            );
        }
        if self.now.since_ns(self.well_since) > RPO_MS * 1_000_000 {
            let has = self.sent.last().map_or(0, |image| image.index);
            let has_next = usize::try_from(has).unwrap() + 1;
            let missing = self.commits.get(has_next);
            let age_ms = missing.map_or(0, |at| self.now.since_ns(*at) / 1_000_000);
            assert!(
                age_ms <= RPO_MS,
                "a change is missing that is {age_ms} ms old"
            );
        }
    }
}

#[test]
fn the_recovery_point_objective_holds_across_leader_failures() {
    let (mut deletions, mut notes, mut crashes) = (0, 0, 0);
    for seed in 0..60 {
        let mut world = World::new(seed);
        let faults = Faults {
            busy: 10,
            lost: 10,
            stale: 20,
            ..Faults::default()
        };
        for step in 0..1_500 {
            if step % 300 == 0 {
                let is_bad = world.random.bool();
                world
                    .memory
                    .set_faults(if is_bad { faults } else { Faults::default() });
            }
            if step % 300 == 150 {
                let away = world.random.u8(..4) == 0;
                world.memory.set_away(away);
            }
            if world.random.u8(..3) == 0 {
                world.commit();
            }
            world.pass(1_500);
            world.turn(seed % 2 == 0);
            world.check();
        }
        world.memory.set_faults(Faults::default());
        world.memory.set_away(false);
        for _ in 0..200 {
            world.pass(1_500);
            world.turn(false);
        }
        assert_eq!(world.shipper.behind_since(), None, "seed {seed}");
        assert_eq!(world.sent.last().map(|i| i.index), Some(world.committed()));
        deletions += world.deletions;
        notes += world.notes;
        crashes += world.member - 1;
    }
    assert!(
        deletions > 100 && notes > 20 && crashes > 100,
        "{deletions} {notes} {crashes}"
    );
}

#[test]
fn a_failure_and_its_recovery_are_each_reported_once() {
    let mut shipper = Shipper::new(Moment(0), 1);
    let at = |s: u64| Moment(s * 1_000_000_000);
    assert_eq!(shipper.next(at(0)), Err(Some(at(5))));
    assert_eq!(shipper.next(at(5)), Ok(Ask::Send));
    let away = || Err(Fault::Away("x".into()));
    let said = shipper.done(at(65), Ask::Send, away()).unwrap();
    assert!(
        said.contains("cannot upload") && said.contains("unreachable"),
        "{said}"
    );
    assert_eq!(shipper.next(at(65)), Ok(Ask::SendAgain));
    assert_eq!(shipper.done(at(125), Ask::SendAgain, away()), None);
    let refused = Err(Fault::refused("403", "correct the key"));
    assert_eq!(shipper.done(at(126), Ask::SendAgain, refused), None);
    assert_eq!(shipper.next(at(126)), Err(Some(at(186))), "each minute");
    assert_eq!(shipper.next(at(186)), Ok(Ask::SendAgain));
    let sent = Ok(Done::Sent(image(1, 1, 5)));
    let said = shipper.done(at(187), Ask::SendAgain, sent).unwrap();
    assert!(said.contains("again"), "{said}");
    assert_eq!(shipper.next(at(187)), Ok(Ask::List));
}

#[test]
fn a_drill_writes_like_a_restore_and_records_no_lineage() {
    let memory = Memory::default();
    block_on(async {
        rehearse_lineage(&memory, CLUSTER).await.unwrap();
        assert_eq!((memory.requests().puts, memory.objects().len()), (1, 0));
        memory.set_faults(Faults {
            undeletable: true,
            ..Faults::default()
        });
        for _ in 0..2 {
            rehearse_lineage(&memory, CLUSTER).await.unwrap();
        }
        assert_eq!(memory.objects().len(), 1);
        assert_eq!(last_lineage(&memory, CLUSTER).await.unwrap(), 0);
    });
}
