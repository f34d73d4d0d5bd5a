//! Decides the next change of metad's own membership.
//!
//! The operator's requests are in the replicated state, and the voters are in the Raft log. Each poll derives the next
//! step from both and from the members' status, so a new leader continues where the previous one stopped.
//!
//! A member that has lost its data directory may have forgotten a vote. It therefore returns as a new incarnation
//! (`identity.rs`): it first catches up as a learner, and then replaces its previous incarnation.

mod admission;
mod identity;
mod recovery;
mod seen;
mod transfer;

pub use admission::{may_come, may_leave};
pub use identity::{Place, id_of, is_for, life_of, member_of};
pub use recovery::{LINEAGES_SKIPPED, SEATS, lineage_after, majority_left, next_life, seat};
pub use seen::Seen;
pub use transfer::transfer_target;

use control_api::{Doubt, MemberAddress, MemberFacts, Stage};
use control_state::MemberWish;
use shardmap::units::Moment;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// One change. The next poll finds out whether it took effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Initializes an empty data directory as this incarnation.
    Adopt(MemberAddress, u16),
    /// Replicates the log to this id, which does not vote yet.
    AddLearner(u64, String),
    /// Changes the address of this id.
    Redirect(u64, String),
    /// Replaces the voters and removes the former ones. The text is for the event log.
    Vote(BTreeSet<u64>, Option<String>),
    /// Removes these learners.
    Forget(BTreeSet<u64>),
    /// The leader's own incarnation must stop voting, so another member has to lead first.
    HandOver,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberState {
    Votes,
    /// A voter that does not answer.
    Unreachable,
    /// A learner that still lacks this many entries.
    Learns(u64),
    /// Its data directory is empty. It is admitted after this many milliseconds.
    Empty(u64),
    /// It was added, but no process answers at its address.
    Awaited,
    /// It cannot take part, for this reason.
    Unfit(String),
    Leaves,
    /// It was removed, but the others have no quorum without it.
    Needed,
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Votes => Ok(()),
            Self::Unreachable => f.write_str("does not answer"),
            Self::Learns(0) => f.write_str("is catching up, and becomes a voter afterwards"),
            Self::Learns(entries) => write!(f, "becomes a voter after {entries} more log entries"),
            Self::Empty(0) => f.write_str("was empty, and is being admitted now"),
            Self::Empty(ms) => write!(
                f,
                "is empty, and will be admitted in {} s",
                ms.div_ceil(1000)
            ),
            Self::Awaited => f.write_str(
                "was added, but is not running: start metad there with an empty data directory",
            ),
            Self::Unfit(why) => f.write_str(why),
            Self::Leaves => f.write_str("is being removed"),
            Self::Needed => f.write_str(
                "is being removed, but is needed for the quorum while other members are \
                offline",
            ),
        }
    }
}

/// A member as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evaluated {
    /// Its id, and its actual or requested address.
    pub at: MemberAddress,
    /// Its Raft id; `None` if it has none yet.
    pub id: Option<u64>,
    pub state: MemberState,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Poll {
    /// The members, ordered by id.
    pub members: Vec<Evaluated>,
    pub step: Option<Step>,
}

impl Poll {
    /// Returns whether a change is in progress, so that the next poll should come early.
    pub fn is_busy(&self) -> bool {
        let learns = |m: &Evaluated| matches!(m.state, MemberState::Learns(_));
        self.step.is_some() || self.members.iter().any(learns)
    }
}

/// What the leader remembers between polls. Losing it only costs time.
#[derive(Debug)]
pub struct Members {
    /// The delay before an emptied member is admitted. Until then the operator may restore its directory.
    rejoin_after_ms: u64,
    /// When this term began.
    led_since: Moment,
    empty_since: BTreeMap<u64, Moment>,
    /// The empty members whose directory the operator has declared lost.
    lost: BTreeSet<u64>,
    /// The log index that each learner must reach before it votes: the end of the log when it was first seen.
    goals: BTreeMap<u64, u64>,
}

type Evaluation = (MemberState, Option<Step>);

impl Members {
    pub const fn new(rejoin_after_ms: u64) -> Self {
        Self {
            rejoin_after_ms,
            led_since: Moment(0),
            empty_since: BTreeMap::new(),
            lost: BTreeSet::new(),
            goals: BTreeMap::new(),
        }
    }

    /// Starts a term.
    pub fn begin(&mut self, now: Moment) {
        *self = Self::new(self.rejoin_after_ms);
        self.led_since = now;
    }

    /// Returns when this term began.
    pub const fn led_since(&self) -> Moment {
        self.led_since
    }

    /// Records that the operator has added a member. `there` is the status of the process at its address.
    pub fn on_request(&mut self, member: u64, there: Option<&MemberFacts>) {
        if there.is_some_and(|facts| facts.stage == Stage::Blank) {
            self.lost.insert(member);
        }
    }

    /// Evaluates every member, and chooses the next step.
    pub fn poll(&mut self, now: Moment, seen: &Seen) -> Poll {
        let wanted = seen.wanted();
        self.empty_since
            .retain(|member, _| wanted.contains_key(member));
        self.lost.retain(|member| wanted.contains_key(member));
        self.goals.retain(|id, _| seen.nodes.contains_key(id));
        let mut steps = Vec::new();
        if seen.voters.len() > 1 {
            // A previous leader did not finish this change.
            steps.extend(seen.newest_voters().map(|v| Step::Vote(v.clone(), None)));
        }
        let mut members = BTreeMap::new();
        for (member, address) in &wanted {
            let (state, step) = self.evaluate(now, seen, *member, address);
            members.insert(*member, (address.clone(), state));
            steps.extend(step);
        }
        for (id, address) in seen
            .nodes
            .iter()
            .filter(|(id, _)| !wanted.contains_key(&member_of(**id)))
        {
            let (state, step) = dismiss(seen, member_of(*id));
            members.insert(member_of(*id), (address.clone(), state));
            steps.extend(step);
        }
        // The transfer of leadership comes last.
        steps.sort_by_key(|step| *step == Step::HandOver);
        let evaluated = |(id, (address, state))| Evaluated {
            id: seen.ids_of(id).max_by_key(|id| (seen.votes(*id), *id)),
            at: MemberAddress { id, address },
            state,
        };
        Poll {
            members: members.into_iter().map(evaluated).collect(),
            step: steps.into_iter().next(),
        }
    }

    /// Evaluates a member that should take part at this address.
    fn evaluate(&mut self, now: Moment, seen: &Seen, member: u64, address: &str) -> Evaluation {
        let facts = seen.answers.get(address);
        if facts.is_none_or(|facts| facts.stage != Stage::Blank) {
            self.empty_since.remove(&member);
            self.lost.remove(&member);
        }
        let Some(facts) = facts else {
            let votes = seen.ids_of(member).any(|id| seen.votes(id));
            return (
                if votes {
                    MemberState::Unreachable
                } else {
                    MemberState::Awaited
                },
                None,
            );
        };
        if let Some((why, remedy)) = unfit(seen, member, address, facts) {
            return (MemberState::Unfit(format!("{why}; {remedy}")), None);
        }
        if facts.stage == Stage::Blank {
            return self.evaluate_empty(now, seen, member, address);
        }
        let id = id_of(member, facts.life);
        let others: BTreeSet<u64> = seen.ids_of(member).filter(|other| *other != id).collect();
        match seen.nodes.get(&id) {
            None if facts.life > seen.last_life_of(member) => (
                MemberState::Learns(0),
                Some(Step::AddLearner(id, address.to_owned())),
            ),
            None => (MemberState::Unfit(OLD_DIRECTORY.into()), None),
            // This is another directory, which was once initialized as the same incarnation.
            Some(there) if there != address && facts.stage == Stage::Fresh => {
                (MemberState::Unfit(OLD_DIRECTORY.into()), None)
            }
            Some(there) if there != address => (
                MemberState::Votes,
                Some(Step::Redirect(id, address.to_owned())),
            ),
            Some(_) if seen.votes(id) => (MemberState::Votes, drop_former(seen, member, others)),
            Some(_) => self.evaluate_learner(seen, id, &others),
        }
    }

    fn evaluate_empty(
        &mut self,
        now: Moment,
        seen: &Seen,
        member: u64,
        address: &str,
    ) -> Evaluation {
        let since = *self.empty_since.entry(member).or_insert(now);
        // There is no reason to wait for a directory that was declared lost or never existed.
        let wish = seen
            .wishes
            .get(&member)
            .filter(|wish| wish.address == address);
        let was_here = seen.ids_of(member).any(|id| seen.nodes[&id] == address);
        let is_lost = !was_here || self.lost.contains(&member);
        let is_over =
            |wish: &MemberWish| is_lost && seen.ids_of(member).all(|id| life_of(id) <= wish.over);
        let rejoin_after_ms = if wish.is_some_and(is_over) {
            0
        } else {
            self.rejoin_after_ms
        };
        let left_ms = since
            .plus_ms(rejoin_after_ms)
            .since_ns(now)
            .div_ceil(1_000_000);
        if left_ms > 0 {
            return (MemberState::Empty(left_ms), None);
        }
        let Some(life) = seen.newest_life().checked_add(1) else {
            return (
                MemberState::Unfit("has used up all incarnation numbers".into()),
                None,
            );
        };
        let at = MemberAddress {
            id: member,
            address: address.to_owned(),
        };
        (MemberState::Empty(0), Some(Step::Adopt(at, life)))
    }

    /// Evaluates a learner. It replaces its previous incarnations, `others`, once it has caught up.
    fn evaluate_learner(&mut self, seen: &Seen, id: u64, others: &BTreeSet<u64>) -> Evaluation {
        let goal = *self.goals.entry(id).or_insert(seen.last_index);
        let has = seen.matched.get(&id).copied().unwrap_or_default();
        if has < goal {
            return (MemberState::Learns(goal - has), None);
        }
        let mut voters = seen.voters_without(others);
        if voters.is_empty() {
            // The previous incarnation is the only voter. It leaves once its successor leads.
            voters.extend(others.iter().filter(|id| seen.votes(**id)));
        }
        voters.insert(id);
        let member = member_of(id);
        let facts = seen.answers.get(&seen.nodes[&id]);
        let news = if others.is_empty() {
            format!("member {member} of metad has joined as a voter")
        } else if facts.is_some_and(|facts| facts.doubt == Doubt::SetBack) {
            format!(
                "member {member} of metad was reverted to an older copy of its directory, and has rejoined as a \
                 voter with an empty one"
            )
        } else {
            format!("member {member} of metad was empty, and has rejoined as a voter")
        };
        let step = seen.can_go_on(&voters).then(|| vote(seen, voters, news));
        (MemberState::Learns(0), step)
    }
}

const OLD_DIRECTORY: &str = "has an old data directory, from before it was admitted again or removed; move the \
    directory aside and start metad again";

/// Returns why the process that answers cannot be this member, and the remedy.
fn unfit(
    seen: &Seen,
    member: u64,
    address: &str,
    facts: &MemberFacts,
) -> Option<(String, &'static str)> {
    let empty = "start it with an empty data directory";
    if facts.id != member {
        let why = format!("is configured as member {} there", facts.id);
        return Some((why, "correct node_id in its metad.toml, or the address"));
    }
    if facts.lineage == 0 {
        return Some((
            "has an older release".into(),
            "install the same release there as on the other members",
        ));
    }
    if facts.stage == Stage::Blank {
        return None;
    }
    if facts.cluster != seen.place.cluster {
        return Some((format!("belongs to cluster {}", facts.cluster), empty));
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
            "to continue without those entries, start it with an empty data directory",
        ));
    }
    copied(seen, address, facts)
}

/// Detects a copy of a member's directory at another address. A directory may move, but a copy forgets what the member
/// has acknowledged since, or votes twice.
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
            "use its current directory, or start it with an empty one",
        )
    })
}

/// Evaluates a member that was removed.
fn dismiss(seen: &Seen, member: u64) -> Evaluation {
    let ids: BTreeSet<u64> = seen.ids_of(member).collect();
    if !ids.iter().any(|id| seen.votes(*id)) {
        return (MemberState::Leaves, Some(Step::Forget(ids)));
    }
    let voters = seen.voters_without(&ids);
    if !seen.can_go_on(&voters) {
        return (MemberState::Needed, None);
    }
    let news = format!("member {member} of metad was removed");
    (MemberState::Leaves, Some(vote(seen, voters, news)))
}

/// Removes the previous incarnations of a member.
fn drop_former(seen: &Seen, member: u64, others: BTreeSet<u64>) -> Option<Step> {
    if others.iter().any(|id| seen.votes(*id)) {
        let voters = seen.voters_without(&others);
        let news = format!("member {member} of metad has moved to a new address");
        return seen.can_go_on(&voters).then(|| vote(seen, voters, news));
    }
    (!others.is_empty()).then_some(Step::Forget(others))
}

/// Returns the step that installs these voters. A leader does not remove itself: it transfers leadership, and the next
/// leader removes it.
fn vote(seen: &Seen, voters: BTreeSet<u64>, news: String) -> Step {
    if voters.contains(&seen.us) {
        Step::Vote(voters, Some(news))
    } else {
        Step::HandOver
    }
}

#[cfg(test)]
mod test;
