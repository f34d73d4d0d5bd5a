//! Decides the next change of metad's own membership.
//!
//! The operator's requests are in the replicated state, and the voters are in the Raft log. Each poll derives the next
//! step from both and from the members' status, so a new leader continues where the previous one stopped.
//!
//! A member that has lost its data directory may have forgotten a vote. It therefore returns as a new incarnation
//! (`identity.rs`): it first catches up as a learner, and then replaces its previous incarnation.

mod admission;
mod identity;
mod readiness;
mod recovery;
mod transfer;
mod view;

pub use admission::{check_add, check_remove};
pub use identity::{MemberIdentity, id_of, incarnation_of, is_for, member_of};
pub use readiness::{Participation, readiness};
pub use recovery::{
    LINEAGE_CLASSES, LINEAGES_SKIPPED, lineage_after, lineage_class, next_incarnation,
    surviving_quorum,
};
pub use transfer::transfer_target;
pub use view::MembershipView;

use control_api::{DirectoryState, MemberAddress, MemberInfo, Stage};
use control_state::DesiredMember;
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
    SetAddress(u64, String),
    /// Replaces the voters and removes the former ones. The text is for the event log.
    SetVoters(BTreeSet<u64>, Option<String>),
    /// Removes these learners.
    RemoveLearners(BTreeSet<u64>),
    /// The leader's own incarnation must stop voting, so another member has to lead first.
    TransferLeadership,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberState {
    Voter,
    /// A voter that does not answer.
    Unreachable,
    /// A learner that still lacks this many entries.
    Learner(u64),
    /// Its data directory is empty. It is admitted after this many milliseconds.
    Empty(u64),
    /// It was added, but no process answers at its address.
    NotStarted,
    /// It cannot take part, for this reason.
    Unusable(String),
    Leaving,
    /// It was removed, but the others have no quorum without it.
    NeededForQuorum,
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Voter => Ok(()),
            Self::Unreachable => f.write_str("does not answer"),
            Self::Learner(0) => f.write_str("is catching up, and becomes a voter afterwards"),
            Self::Learner(entries) => write!(f, "becomes a voter after {entries} more log entries"),
            Self::Empty(0) => f.write_str("was empty, and is being admitted now"),
            Self::Empty(ms) => write!(
                f,
                "is empty, and will be admitted in {} s",
                ms.div_ceil(1000)
            ),
            Self::NotStarted => f.write_str(
                "was added, but is not running: start metad there with an empty data directory",
            ),
            Self::Unusable(reason) => f.write_str(reason),
            Self::Leaving => f.write_str("is being removed"),
            Self::NeededForQuorum => f.write_str(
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
        let learns = |m: &Evaluated| matches!(m.state, MemberState::Learner(_));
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
    pub fn on_request(&mut self, member: u64, there: Option<&MemberInfo>) {
        if there.is_some_and(|info| info.stage == Stage::Blank) {
            self.lost.insert(member);
        }
    }

    /// Evaluates every member, and chooses the next step.
    pub fn poll(&mut self, now: Moment, view: &MembershipView) -> Poll {
        let wanted = view.desired_members();
        self.empty_since
            .retain(|member, _| wanted.contains_key(member));
        self.lost.retain(|member| wanted.contains_key(member));
        self.goals.retain(|id, _| view.nodes.contains_key(id));
        let mut steps = Vec::new();
        if view.voters.len() > 1 {
            // A previous leader did not finish this change.
            steps.extend(
                view.newest_voters()
                    .map(|v| Step::SetVoters(v.clone(), None)),
            );
        }
        let mut members = BTreeMap::new();
        for (member, address) in &wanted {
            let (state, step) = self.evaluate(now, view, *member, address);
            members.insert(*member, (address.clone(), state));
            steps.extend(step);
        }
        for (id, address) in view
            .nodes
            .iter()
            .filter(|(id, _)| !wanted.contains_key(&member_of(**id)))
        {
            let (state, step) = evaluate_removed(view, member_of(*id));
            members.insert(member_of(*id), (address.clone(), state));
            steps.extend(step);
        }
        // The transfer of leadership comes last.
        steps.sort_by_key(|step| *step == Step::TransferLeadership);
        let evaluated = |(id, (address, state))| Evaluated {
            id: view.ids_of(id).max_by_key(|id| (view.is_voter(*id), *id)),
            at: MemberAddress { id, address },
            state,
        };
        Poll {
            members: members.into_iter().map(evaluated).collect(),
            step: steps.into_iter().next(),
        }
    }

    /// Evaluates a member that should take part at this address.
    fn evaluate(
        &mut self,
        now: Moment,
        view: &MembershipView,
        member: u64,
        address: &str,
    ) -> Evaluation {
        let info = view.answers.get(address);
        if info.is_none_or(|info| info.stage != Stage::Blank) {
            self.empty_since.remove(&member);
            self.lost.remove(&member);
        }
        let Some(info) = info else {
            let votes = view.ids_of(member).any(|id| view.is_voter(id));
            return (
                if votes {
                    MemberState::Unreachable
                } else {
                    MemberState::NotStarted
                },
                None,
            );
        };
        if let Some((reason, remedy)) = unusable_reason(view, member, address, info) {
            return (MemberState::Unusable(format!("{reason}; {remedy}")), None);
        }
        if info.stage == Stage::Blank {
            return self.evaluate_empty(now, view, member, address);
        }
        let id = id_of(member, info.incarnation);
        let others: BTreeSet<u64> = view.ids_of(member).filter(|other| *other != id).collect();
        match view.nodes.get(&id) {
            None if info.incarnation > view.last_incarnation_of(member) => (
                MemberState::Learner(0),
                Some(Step::AddLearner(id, address.to_owned())),
            ),
            None => (MemberState::Unusable(OLD_DIRECTORY.into()), None),
            // This is another directory, which was once initialized as the same incarnation.
            Some(there) if there != address && info.stage == Stage::Fresh => {
                (MemberState::Unusable(OLD_DIRECTORY.into()), None)
            }
            Some(there) if there != address => (
                MemberState::Voter,
                Some(Step::SetAddress(id, address.to_owned())),
            ),
            Some(_) if view.is_voter(id) => (
                MemberState::Voter,
                remove_old_incarnations(view, member, others),
            ),
            Some(_) => self.evaluate_learner(view, id, &others),
        }
    }

    fn evaluate_empty(
        &mut self,
        now: Moment,
        view: &MembershipView,
        member: u64,
        address: &str,
    ) -> Evaluation {
        let since = *self.empty_since.entry(member).or_insert(now);
        // There is no reason to wait for a directory that was declared lost or never existed.
        let request = view
            .requests
            .get(&member)
            .filter(|request| request.address == address);
        let was_here = view.ids_of(member).any(|id| view.nodes[&id] == address);
        let is_lost = !was_here || self.lost.contains(&member);
        let has_ended = |request: &DesiredMember| {
            is_lost
                && view
                    .ids_of(member)
                    .all(|id| incarnation_of(id) <= request.last_incarnation)
        };
        let rejoin_after_ms = if request.is_some_and(has_ended) {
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
        let Some(incarnation) = view.newest_incarnation().checked_add(1) else {
            return (
                MemberState::Unusable("has used up all incarnation numbers".into()),
                None,
            );
        };
        let at = MemberAddress {
            id: member,
            address: address.to_owned(),
        };
        (MemberState::Empty(0), Some(Step::Adopt(at, incarnation)))
    }

    /// Evaluates a learner. It replaces its previous incarnations, `others`, once it has caught up.
    fn evaluate_learner(
        &mut self,
        view: &MembershipView,
        id: u64,
        others: &BTreeSet<u64>,
    ) -> Evaluation {
        let goal = *self.goals.entry(id).or_insert(view.last_index);
        let has = view.matched.get(&id).copied().unwrap_or_default();
        if has < goal {
            return (MemberState::Learner(goal - has), None);
        }
        let mut voters = view.voters_without(others);
        if voters.is_empty() {
            // The previous incarnation is the only voter. It leaves once its successor leads.
            voters.extend(others.iter().filter(|id| view.is_voter(**id)));
        }
        voters.insert(id);
        let member = member_of(id);
        let info = view.answers.get(&view.nodes[&id]);
        let event_text = if others.is_empty() {
            format!("member {member} of metad has joined as a voter")
        } else if info.is_some_and(|info| info.directory_state == DirectoryState::Reverted) {
            format!(
                "member {member} of metad was reverted to an older copy of its directory, and has rejoined as a \
                 voter with an empty one"
            )
        } else {
            format!("member {member} of metad was empty, and has rejoined as a voter")
        };
        let step = view
            .has_quorum(&voters)
            .then(|| set_voters(view, voters, event_text));
        (MemberState::Learner(0), step)
    }
}

const OLD_DIRECTORY: &str = "has an old data directory, from before it was admitted again or removed; move the \
    directory aside and start metad again";

/// Returns why the process that answers cannot be this member, and the remedy.
fn unusable_reason(
    view: &MembershipView,
    member: u64,
    address: &str,
    info: &MemberInfo,
) -> Option<(String, &'static str)> {
    let empty = "start it with an empty data directory";
    if info.id != member {
        let reason = format!("is configured as member {} there", info.id);
        return Some((reason, "correct node_id in its metad.toml, or the address"));
    }
    if info.lineage == 0 {
        return Some((
            "has an older release".into(),
            "install the same release there as on the other members",
        ));
    }
    if info.stage == Stage::Blank {
        return None;
    }
    if info.cluster != view.identity.cluster {
        return Some((format!("belongs to cluster {}", info.cluster), empty));
    }
    let (theirs, ours) = (info.lineage, view.identity.lineage);
    if theirs != ours {
        let reason = format!("is in lineage {theirs} of the cluster, not in {ours}");
        return Some((reason, empty));
    }
    if info.directory_state == DirectoryState::Diverged {
        let reason = "has committed entries that the others have lost: see the log of metad there";
        return Some((
            reason.into(),
            "to continue without those entries, start it with an empty data directory",
        ));
    }
    detect_copy(view, address, info)
}

/// Detects a copy of a member's directory at another address. A directory may move, but a copy forgets what the member
/// has acknowledged since, or votes twice.
fn detect_copy(
    view: &MembershipView,
    address: &str,
    info: &MemberInfo,
) -> Option<(String, &'static str)> {
    let id = id_of(info.id, info.incarnation);
    let is_elsewhere = |there: &&String| *there != address && info.stage == Stage::Running;
    let there = view.nodes.get(&id).filter(is_elsewhere)?;
    let other = view.answers.get(there).filter(|_| view.answers(id));
    if other.is_some_and(|other| other.start != info.start) {
        let reason = format!("has a copy of its data directory, and also runs at {there}");
        return Some((reason, "start it with an empty data directory"));
    }
    let had = view.matched.get(&id).copied().unwrap_or_default();
    let has = info.last_index;
    (has < had).then(|| {
        let reason = format!(
            "has an old copy of its data directory, which ends at entry {has} and not at {had}"
        );
        (
            reason,
            "use its current directory, or start it with an empty one",
        )
    })
}

/// Evaluates a member that was removed.
fn evaluate_removed(view: &MembershipView, member: u64) -> Evaluation {
    let ids: BTreeSet<u64> = view.ids_of(member).collect();
    if !ids.iter().any(|id| view.is_voter(*id)) {
        return (MemberState::Leaving, Some(Step::RemoveLearners(ids)));
    }
    let voters = view.voters_without(&ids);
    if !view.has_quorum(&voters) {
        return (MemberState::NeededForQuorum, None);
    }
    let event_text = format!("member {member} of metad was removed");
    (
        MemberState::Leaving,
        Some(set_voters(view, voters, event_text)),
    )
}

/// Removes the previous incarnations of a member.
fn remove_old_incarnations(
    view: &MembershipView,
    member: u64,
    others: BTreeSet<u64>,
) -> Option<Step> {
    if others.iter().any(|id| view.is_voter(*id)) {
        let voters = view.voters_without(&others);
        let event_text = format!("member {member} of metad has moved to a new address");
        return view
            .has_quorum(&voters)
            .then(|| set_voters(view, voters, event_text));
    }
    (!others.is_empty()).then_some(Step::RemoveLearners(others))
}

/// Returns the step that installs these voters. A leader does not remove itself: it transfers leadership, and the next
/// leader removes it.
fn set_voters(view: &MembershipView, voters: BTreeSet<u64>, event_text: String) -> Step {
    if voters.contains(&view.us) {
        Step::SetVoters(voters, Some(event_text))
    } else {
        Step::TransferLeadership
    }
}

#[cfg(test)]
mod test;
