//! What a listing tells of the jobs of a volume, and what can be deleted.

use super::point::Needed;
use super::{Job, Object, Place};
use bucket::{Bucket, Fault, Found};
use std::collections::{BTreeMap, BTreeSet};

/// What is there of a job, besides maps and packs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Seen {
    claim: bool,
    point: bool,
    reader: bool,
    void: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// It has made a point, which counts.
    Complete,
    /// It is at work, or has died.
    Open,
    /// Nothing that it has made counts, and not all is deleted.
    Void,
    /// Maps and packs that others need.
    Gone,
}

/// The jobs of a volume. A point counts while its job's claim is there and no void: both are single objects, so that
/// it begins and ceases to count at one moment, and what a job writes that was taken for dead never counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Jobs(BTreeMap<Job, Seen>);

impl Jobs {
    /// Asks for the jobs of a volume, without listing their packs.
    pub(super) async fn list(bucket: &impl Bucket, place: &Place) -> Result<Self, Fault> {
        let (mut jobs, prefix) = (Self::default(), place.prefix());
        let mut after = String::new();
        loop {
            let page = bucket.list(&prefix, &after).await?;
            let Some(last) = page.found.last() else {
                return Ok(jobs);
            };
            after = match place.parse(&last.name) {
                Some((job, Object::Claim | Object::Map(_) | Object::Pack(_))) => {
                    place.after_packs(job)
                }
                Some((_, Object::Beat(_) | Object::Point | Object::Reader(..) | Object::Void))
                | None => last.name.clone(),
            };
            page.found.iter().for_each(|found| jobs.see(place, found));
            if !page.more {
                return Ok(jobs);
            }
        }
    }

    fn see(&mut self, place: &Place, found: &Found) {
        let Some((job, object)) = place.parse(&found.name) else {
            return;
        };
        let seen = self.0.entry(job).or_default();
        match object {
            Object::Claim => seen.claim = true,
            Object::Point => seen.point = true,
            Object::Reader(..) => seen.reader = true,
            Object::Void => seen.void = true,
            Object::Beat(_) | Object::Map(_) | Object::Pack(_) => {}
        }
    }

    pub(super) fn standing(&self, job: Job) -> Standing {
        match self.0.get(&job).copied().unwrap_or_default() {
            Seen { void: true, .. } => Standing::Void,
            Seen {
                claim: true,
                point: true,
                ..
            } => Standing::Complete,
            Seen { claim: true, .. } => Standing::Open,
            Seen { point: true, .. } => Standing::Void,
            Seen { .. } => Standing::Gone,
        }
    }

    /// Adds what an earlier listing told: one that lacks something must not make anybody delete it.
    pub(super) fn merge(&mut self, earlier: &Self) {
        for (job, before) in &earlier.0 {
            let seen = self.0.entry(*job).or_default();
            seen.claim |= before.claim;
            seen.point |= before.point;
            seen.reader |= before.reader;
            seen.void |= before.void;
        }
    }

    /// Those that stand so, in their order.
    pub(super) fn that_are(&self, standing: Standing) -> impl DoubleEndedIterator<Item = Job> {
        let jobs = self.0.keys().copied();
        jobs.filter(move |job| self.standing(*job) == standing)
    }

    /// Those that do not count, and had somebody who read their point.
    pub(super) fn void_with_readers(&self) -> impl Iterator<Item = Job> {
        let jobs = self.that_are(Standing::Void);
        jobs.filter(|job| self.0[job].reader)
    }

    /// Whether another job has the number of this one, or a higher one.
    pub(super) fn is_overtaken(&self, job: Job) -> bool {
        let mut others = self.0.keys().rev();
        others.any(|other| *other != job && other.number >= job.number)
    }

    /// A number that no job has that is known here.
    pub(super) fn next_number(&self) -> u32 {
        self.0
            .last_key_value()
            .map_or(1, |(job, _)| job.number.saturating_add(1))
    }
}

/// Of all that is there, what nobody needs. `ours`: the job that asks. `read`: void, and somebody reads their points.
pub(super) fn leftovers(
    place: &Place,
    all: &[Found],
    (jobs, ours): (&Jobs, Job),
    (needed, read): (&Needed, &BTreeSet<Job>),
) -> Vec<String> {
    let is_needed = |job: Job, object: Object| match jobs.standing(job) {
        Standing::Open => true,
        // It wants the turn, since after the jobs were listed; perhaps under the number that we have, too.
        Standing::Gone if job.number >= ours.number => true,
        // It may have become void since the jobs were listed, and has to stay so.
        Standing::Complete
            if !matches!(object, Object::Beat(_) | Object::Map(_) | Object::Pack(_)) =>
        {
            true
        }
        Standing::Void
            if read.contains(&job) && !matches!(object, Object::Map(_) | Object::Pack(_)) =>
        {
            true
        }
        Standing::Complete | Standing::Void | Standing::Gone => match object {
            Object::Map(number) => needed.has_map(job, number),
            Object::Pack(number) => needed.has_pack(job, number),
            Object::Beat(_) | Object::Claim | Object::Point | Object::Reader(..) | Object::Void => {
                false
            }
        },
    };
    // What others have put there is not ours to delete.
    let ours = all
        .iter()
        .filter_map(|found| Some((found, place.parse(&found.name)?)));
    let left = ours.filter(|(_, (job, object))| !is_needed(*job, *object));
    left.map(|(found, _)| found.name.clone()).collect()
}

#[cfg(test)]
mod test {
    use super::*;
    use uuid::Uuid;

    #[test]
    fn what_began_after_the_jobs_were_listed_is_nobodys_leftover() {
        let place = Place {
            cluster: Uuid::nil(),
            volume: Uuid::nil(),
        };
        let found = |number, object| Found {
            name: place.name(Job { number, random: 7 }, object),
            bytes: 1,
            archived: false,
        };
        let mut jobs = Jobs::default();
        jobs.see(&place, &found(3, Object::Claim));
        jobs.see(&place, &found(3, Object::Point));
        let ours = Job {
            number: 4,
            random: 1,
        };
        let all = [
            found(2, Object::Pack(1)),
            found(3, Object::Claim),
            found(4, Object::Claim),
            found(4, Object::Pack(1)),
        ];
        let left = leftovers(
            &place,
            &all,
            (&jobs, ours),
            (&Needed::default(), &BTreeSet::new()),
        );
        assert_eq!(left, [all[0].name.clone()]);
    }
}
