//! Who takes part in metad, and who should: what the leader does next about it.
//!
//! Wishes are in the replicated state, and who votes is in the log. What is next follows from both and from what members
//! say of themselves, each time anew: the next leader goes on where the one before has ended.
//!
//! A member that has lost its directory may have voted, and forgotten it. So it comes back as another one
//! ([`crate::raft::life`]): it learns all there is, and only then takes the place of what it was.

mod alone;
mod heir;
mod seen;
mod wish;

pub(crate) use alone::{majority_left, next_life, seat};
pub(crate) use heir::heir;
pub(crate) use seen::Seen;
pub(crate) use wish::{may_come, may_leave};

use crate::raft::life::{id_of, life_of, member_of};
use control_api::{Doubt, MemberAddress, MemberFacts, Stage};
use control_state::MemberWish;
use shardmap::units::Moment;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// One change, which is done or not when the next look comes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// An empty directory becomes one of the cluster's, in this life.
    Adopt(MemberAddress, u16),
    /// This id gets the log, and does not vote yet.
    Teach(u64, String),
    /// This id is reached at another address.
    Redirect(u64, String),
    /// These vote from now on, and who has voted before is forgotten. With what is to be told of it.
    Vote(BTreeSet<u64>, Option<String>),
    /// These get nothing any more; they did not vote.
    Forget(BTreeSet<u64>),
    /// We are not to vote any more, at least not as who we are: somebody else has to lead.
    HandOver,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Course {
    Votes,
    /// It votes, and does not answer.
    Missed,
    /// It votes when it has so many more entries.
    Learns(u64),
    /// Its directory is empty, and it is taken in after so many milliseconds.
    Empty(u64),
    /// It is to take part, and nobody answers at its address.
    Awaited,
    /// Something is wrong with it.
    Unfit(String),
    Leaves,
    /// It is to leave, and too few of the others answer.
    Needed,
}

impl fmt::Display for Course {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Votes => Ok(()),
            Self::Missed => f.write_str("does not answer"),
            Self::Learns(0) => f.write_str("learns what there is, and votes then"),
            Self::Learns(entries) => write!(f, "votes when it has {entries} more entries"),
            Self::Empty(0) => f.write_str("was empty, and is taken in now"),
            Self::Empty(ms) => write!(f, "is empty, and is taken in after {} s", ms.div_ceil(1000)),
            Self::Awaited => {
                f.write_str("is to take part: start metad there with an empty data directory")
            }
            Self::Unfit(why) => f.write_str(why),
            Self::Leaves => f.write_str("is to leave"),
            Self::Needed => f.write_str("is to leave, and is needed as long as others are missing"),
        }
    }
}

/// A member as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Judged {
    /// Its id, and where it is, or should be.
    pub(crate) at: MemberAddress,
    /// Who it is for consensus; `None`: nobody yet.
    pub(crate) id: Option<u64>,
    pub(crate) course: Course,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Look {
    /// By id.
    pub(crate) members: Vec<Judged>,
    pub(crate) step: Option<Step>,
}

impl Look {
    /// Whether something is under way that should not wait for the usual time.
    pub(crate) fn is_busy(&self) -> bool {
        let learns = |m: &Judged| matches!(m.course, Course::Learns(_));
        self.step.is_some() || self.members.iter().any(learns)
    }
}

/// What the leader remembers between looks. Lost with it, which only costs time.
#[derive(Debug)]
pub(crate) struct Members {
    /// An emptied member is taken in after so many milliseconds: its directory may be put back until then.
    patience_ms: u64,
    /// Since when we lead.
    led_since: Moment,
    empty_since: BTreeMap<u64, Moment>,
    /// Members whose directory somebody has said to be lost, since it is empty.
    lost: BTreeSet<u64>,
    /// Entries that learners must have before they vote: all that there were when they were first seen.
    goals: BTreeMap<u64, u64>,
}

type Judgement = (Course, Option<Step>);

impl Members {
    pub(crate) const fn new(patience_ms: u64) -> Self {
        Self {
            patience_ms,
            led_since: Moment(0),
            empty_since: BTreeMap::new(),
            lost: BTreeSet::new(),
            goals: BTreeMap::new(),
        }
    }

    /// We lead from now on.
    pub(crate) fn begin(&mut self, now: Moment) {
        *self = Self::new(self.patience_ms);
        self.led_since = now;
    }

    /// Since when we lead.
    pub(crate) const fn led_since(&self) -> Moment {
        self.led_since
    }

    /// Somebody wants a member at an address, where `there` answers.
    pub(crate) fn hear_wish(&mut self, member: u64, there: Option<&MemberFacts>) {
        if there.is_some_and(|facts| facts.stage == Stage::Blank) {
            self.lost.insert(member);
        }
    }

    /// Judges every member, and says what is to be done next.
    pub(crate) fn look(&mut self, now: Moment, seen: &Seen) -> Look {
        let wanted = seen.wanted();
        self.empty_since
            .retain(|member, _| wanted.contains_key(member));
        self.lost.retain(|member| wanted.contains_key(member));
        self.goals.retain(|id, _| seen.nodes.contains_key(id));
        let mut steps = Vec::new();
        if seen.voters.len() > 1 {
            // A leader before us has not come to the end of it.
            steps.extend(seen.newest_voters().map(|v| Step::Vote(v.clone(), None)));
        }
        let mut members = BTreeMap::new();
        for (member, address) in &wanted {
            let (course, step) = self.judge(now, seen, (*member, address));
            members.insert(*member, (address.clone(), course));
            steps.extend(step);
        }
        for (id, address) in seen
            .nodes
            .iter()
            .filter(|(id, _)| !wanted.contains_key(&member_of(**id)))
        {
            let (course, step) = dismiss(seen, member_of(*id));
            members.insert(member_of(*id), (address.clone(), course));
            steps.extend(step);
        }
        // Whatever else there is to do is done before we go.
        steps.sort_by_key(|step| *step == Step::HandOver);
        let judged = |(id, (address, course))| Judged {
            id: seen.ids_of(id).max_by_key(|id| (seen.votes(*id), *id)),
            at: MemberAddress { id, address },
            course,
        };
        Look {
            members: members.into_iter().map(judged).collect(),
            step: steps.into_iter().next(),
        }
    }

    /// Somebody who is to take part at this address.
    fn judge(&mut self, now: Moment, seen: &Seen, (member, address): (u64, &str)) -> Judgement {
        let facts = seen.answers.get(address);
        if facts.is_none_or(|facts| facts.stage != Stage::Blank) {
            self.empty_since.remove(&member);
            self.lost.remove(&member);
        }
        let Some(facts) = facts else {
            let votes = seen.ids_of(member).any(|id| seen.votes(id));
            return (
                if votes {
                    Course::Missed
                } else {
                    Course::Awaited
                },
                None,
            );
        };
        if let Some((why, remedy)) = unfit(seen, (member, address), facts) {
            return (Course::Unfit(format!("{why}; {remedy}")), None);
        }
        if facts.stage == Stage::Blank {
            return self.judge_empty(now, seen, (member, address));
        }
        let id = id_of(member, facts.life);
        let others: BTreeSet<u64> = seen.ids_of(member).filter(|other| *other != id).collect();
        match seen.nodes.get(&id) {
            None if facts.life > seen.last_life_of(member) => {
                (Course::Learns(0), Some(Step::Teach(id, address.to_owned())))
            }
            None => (Course::Unfit(OLD_DIRECTORY.into()), None),
            // It is another one, that was once to have this life.
            Some(there) if there != address && facts.stage == Stage::Fresh => {
                (Course::Unfit(OLD_DIRECTORY.into()), None)
            }
            Some(there) if there != address => {
                (Course::Votes, Some(Step::Redirect(id, address.to_owned())))
            }
            Some(_) if seen.votes(id) => (Course::Votes, drop_former(seen, member, others)),
            Some(_) => self.judge_learner(seen, id, &others),
        }
    }

    fn judge_empty(
        &mut self,
        now: Moment,
        seen: &Seen,
        (member, address): (u64, &str),
    ) -> Judgement {
        let since = *self.empty_since.entry(member).or_insert(now);
        // Nobody puts back a directory that somebody has said to be lost, or that was never there.
        let wish = seen
            .wishes
            .get(&member)
            .filter(|wish| wish.address == address);
        let was_here = seen.ids_of(member).any(|id| seen.nodes[&id] == address);
        let is_lost = !was_here || self.lost.contains(&member);
        let is_over =
            |wish: &MemberWish| is_lost && seen.ids_of(member).all(|id| life_of(id) <= wish.over);
        let patience_ms = if wish.is_some_and(is_over) {
            0
        } else {
            self.patience_ms
        };
        let left_ms = since.plus_ms(patience_ms).since_ns(now).div_ceil(1_000_000);
        if left_ms > 0 {
            return (Course::Empty(left_ms), None);
        }
        let Some(life) = seen.newest_life().checked_add(1) else {
            return (Course::Unfit("has begun anew too often".into()), None);
        };
        let at = MemberAddress {
            id: member,
            address: address.to_owned(),
        };
        (Course::Empty(0), Some(Step::Adopt(at, life)))
    }

    /// It votes in the place of `others`, what it was before, once it has all that there was when it came.
    fn judge_learner(&mut self, seen: &Seen, id: u64, others: &BTreeSet<u64>) -> Judgement {
        let goal = *self.goals.entry(id).or_insert(seen.last_index);
        let has = seen.matched.get(&id).copied().unwrap_or_default();
        if has < goal {
            return (Course::Learns(goal - has), None);
        }
        let mut voters = seen.voters_without(others);
        if voters.is_empty() {
            // It is all there is, and goes when its successor leads.
            voters.extend(others.iter().filter(|id| seen.votes(**id)));
        }
        voters.insert(id);
        let member = member_of(id);
        let facts = seen.answers.get(&seen.nodes[&id]);
        let news = if others.is_empty() {
            format!("member {member} of metad takes part now")
        } else if facts.is_some_and(|facts| facts.doubt == Doubt::SetBack) {
            format!(
                "member {member} of metad was set back to an older copy of its directory, has begun anew, and takes part now"
            )
        } else {
            format!("member {member} of metad was empty, and takes part now")
        };
        let step = seen.can_go_on(&voters).then(|| vote(seen, voters, news));
        (Course::Learns(0), step)
    }
}

const OLD_DIRECTORY: &str = "has an old data directory, of before it was taken in anew or removed; move the directory away \
    and start metad again";

/// Why whoever answers cannot be this member, and what helps.
fn unfit(
    seen: &Seen,
    (member, address): (u64, &str),
    facts: &MemberFacts,
) -> Option<(String, &'static str)> {
    let empty = "start it with an empty data directory";
    if facts.id != member {
        let why = format!("is called member {} there", facts.id);
        return Some((why, "correct node_id in its metad.toml, or the address"));
    }
    if facts.lineage == 0 {
        return Some((
            "has an older release".into(),
            "install the release there that the others have",
        ));
    }
    if facts.stage == Stage::Blank {
        return None;
    }
    if facts.cluster != seen.place.cluster {
        return Some((format!("takes part in cluster {}", facts.cluster), empty));
    }
    let (theirs, ours) = (facts.lineage, seen.place.lineage);
    if theirs != ours {
        let why = format!("is in lineage {theirs} of the cluster, not in {ours}");
        return Some((why, empty));
    }
    if facts.doubt == Doubt::Parted {
        let why = "has committed entries that the others have lost: see the log of metad there";
        return Some((
            why.into(),
            "to go on without them, start it with an empty data directory",
        ));
    }
    copied(seen, address, facts)
}

/// Why somebody is not the member that was elsewhere. A directory may move; a copy of it forgets what the member has
/// acknowledged since, or votes twice.
fn copied(seen: &Seen, address: &str, facts: &MemberFacts) -> Option<(String, &'static str)> {
    let id = id_of(facts.id, facts.life);
    let is_elsewhere = |there: &&String| *there != address && facts.stage == Stage::Running;
    let there = seen.nodes.get(&id).filter(is_elsewhere)?;
    let other = seen.answers.get(there).filter(|_| seen.answers(id));
    if other.is_some_and(|other| other.start != facts.start) {
        let why = format!("has a copy of its data directory, and also runs at {there}");
        return Some((why, "start it with an empty data directory"));
    }
    let had = seen.matched.get(&id).copied().unwrap_or_default();
    let has = facts.last_index;
    (has < had).then(|| {
        let why = format!(
            "has an old copy of its data directory, which ends at entry {has} and not at {had}"
        );
        (
            why,
            "bring the directory itself, or start it with an empty one",
        )
    })
}

/// Somebody who is not to take part any more.
fn dismiss(seen: &Seen, member: u64) -> Judgement {
    let ids: BTreeSet<u64> = seen.ids_of(member).collect();
    if !ids.iter().any(|id| seen.votes(*id)) {
        return (Course::Leaves, Some(Step::Forget(ids)));
    }
    let voters = seen.voters_without(&ids);
    if !seen.can_go_on(&voters) {
        return (Course::Needed, None);
    }
    let news = format!("member {member} of metad takes part no more");
    (Course::Leaves, Some(vote(seen, voters, news)))
}

/// What a member was before it had to begin anew.
fn drop_former(seen: &Seen, member: u64, others: BTreeSet<u64>) -> Option<Step> {
    if others.iter().any(|id| seen.votes(*id)) {
        let voters = seen.voters_without(&others);
        let news = format!("member {member} of metad is elsewhere now");
        return seen.can_go_on(&voters).then(|| vote(seen, voters, news));
    }
    (!others.is_empty()).then_some(Step::Forget(others))
}

/// A leader does not vote itself out: somebody else leads first, and does it.
fn vote(seen: &Seen, voters: BTreeSet<u64>, news: String) -> Step {
    if voters.contains(&seen.us) {
        Step::Vote(voters, Some(news))
    } else {
        Step::HandOver
    }
}

#[cfg(test)]
mod test;
