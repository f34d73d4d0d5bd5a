//! Simulates a group of metad members that can lose their data directories, for the tests of membership changes. An
//! entry is committed as in Raft, by a majority of each set of voters. Consensus itself is assumed to work.

use super::{CLUSTER, REJOIN_AFTER_MS};
use crate::members::{LINEAGES_SKIPPED, lineage_after};
use crate::members::{MemberIdentity, id_of, incarnation_of, member_of};
use crate::members::{
    MemberState, Members, MembershipView, Step, lineage_class, next_incarnation, surviving_quorum,
    transfer_target,
};
use control_api::{DirectoryState, MemberAddress, MemberInfo, Stage};
use control_state::DesiredMember;
use shardmap::units::Moment;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// The maximum number of members. The cluster starts with the first three.
pub(super) const MEMBERS: u64 = 5;
/// The number of polls within which all changes must finish once the history has ended.
const POLLS_MAX: usize = 200;

/// A member's data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Directory {
    /// The incarnation, or `Normal` if the directory is empty.
    incarnation: Option<u16>,
    lineage: u16,
    /// The index of its last log entry.
    has: u64,
}

#[derive(Clone, Debug)]
struct Machine {
    member: u64,
    is_up: bool,
    directory: Directory,
    /// A lost directory that may be restored later.
    lost: Option<Directory>,
}

impl Machine {
    fn id(&self) -> Option<u64> {
        self.directory
            .incarnation
            .map(|incarnation| id_of(self.member, incarnation))
    }

    /// Returns whether the directory was just initialized. The operator neither saves nor moves such a directory.
    fn is_fresh(&self) -> bool {
        self.directory.incarnation.is_some() && self.directory.has == 0
    }
}

/// Returns the address of one of a member's two machines. Both run metad.
fn identity_of(member: u64, identity: usize) -> String {
    format!("m{member}:{identity}")
}

/// The membership as of one log entry.
#[derive(Clone, Debug)]
struct Entry {
    voters: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, String>,
}

/// A lineage up to one of its entries.
#[derive(Clone, Debug)]
struct History {
    lineage: u16,
    log: Vec<Entry>,
}

#[derive(Debug)]
pub(super) struct World {
    now: Moment,
    /// By address.
    machines: BTreeMap<String, Machine>,
    voters: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, String>,
    requests: BTreeMap<u64, DesiredMember>,
    /// The last entry, which is committed.
    last: u64,
    /// The lineage that was started last. The operator ignores the others.
    history: History,
    /// The metadata backup in the bucket, and the newest lineage that the bucket records.
    image: Option<History>,
    known: u16,
    /// The leader's address, and its memory.
    leader: String,
    members: Members,
    /// Whether the leader was elected since it last started.
    leads: bool,
    /// The recorded events for `tla/TraceMembers.tla`, if recording is enabled.
    pub(super) recorded: Option<Vec<String>>,
}

/// Returns the name of a machine in the TLA+ model.
fn machine_name(at: &str) -> String {
    format!("<<{}>>", at.trim_start_matches('m').replace(':', ", "))
}

/// Returns the names of incarnations in the TLA+ model.
fn ids_named(ids: &BTreeSet<u64>) -> String {
    let name = |id: &u64| format!("<<{}, {}>>", member_of(*id), incarnation_of(*id));
    format!(
        "{{{}}}",
        ids.iter().map(name).collect::<Vec<_>>().join(", ")
    )
}

impl World {
    pub(super) fn begin(recorded: Option<Vec<String>>) -> Self {
        let mut world = Self::before_elections();
        world.recorded = recorded;
        world.elect(1);
        world
    }

    fn before_elections() -> Self {
        let machine = |member: u64, identity: usize| {
            let is_first = member <= 3 && identity == 0;
            let directory = Directory {
                incarnation: is_first.then_some(0),
                lineage: is_first.into(),
                has: is_first.into(),
            };
            Machine {
                member,
                is_up: true,
                directory,
                lost: None,
            }
        };
        let all = (1..=MEMBERS).flat_map(|m| [0, 1].map(|p| (identity_of(m, p), machine(m, p))));
        let first = Entry {
            voters: vec![[1, 2, 3].into()],
            nodes: (1..=3).map(|m| (m, identity_of(m, 0))).collect(),
        };
        Self {
            now: Moment(0),
            machines: all.collect(),
            voters: first.voters.clone(),
            nodes: first.nodes.clone(),
            history: History {
                lineage: 1,
                log: vec![first],
            },
            image: None,
            known: 1,
            requests: BTreeMap::new(),
            last: 1,
            leader: identity_of(1, 0),
            members: Members::new(REJOIN_AFTER_MS),
            leads: false,
            recorded: None,
        }
    }

    /// Records an event, with the state of all directories after it.
    fn note(&mut self, what: &str, more: &str) {
        let Some(lines) = &mut self.recorded else {
            return;
        };
        let has = |(at, machine): (&String, &Machine)| {
            let Directory {
                incarnation,
                lineage,
                has,
            } = machine.directory;
            let name = machine_name(at);
            let name = name.trim_end_matches('>');
            Some(format!("{name}, {lineage}, {}, {has}>>", incarnation?))
        };
        let disks: Vec<_> = self.machines.iter().filter_map(has).collect();
        let disks = disks.join(", ");
        lines.push(format!("[a |-> \"{what}\", {more}d |-> {{{disks}}}]"));
    }

    /// Returns whether this id is running at its recorded address.
    fn is_there(&self, id: u64) -> bool {
        let machine = self.nodes.get(&id).and_then(|at| self.machines.get(at));
        machine.is_some_and(|m| m.is_up && self.is_it(m, id))
    }

    fn is_it(&self, machine: &Machine, id: u64) -> bool {
        machine.id() == Some(id) && machine.directory.lineage == self.history.lineage
    }

    /// Returns whether `so` holds for a majority of each set of voters.
    fn is_majority(&self, so: impl Fn(u64) -> bool) -> bool {
        let enough = |v: &BTreeSet<u64>| v.iter().filter(|id| so(**id)).count() > v.len() / 2;
        self.voters.iter().all(enough)
    }

    /// Returns whether there is a leader with a quorum.
    fn is_led(&self) -> bool {
        let leader = self.machines[&self.leader].id();
        self.leads
            && leader.is_some_and(|id| self.is_there(id))
            && self.is_majority(|id| self.is_there(id))
    }

    fn commit(&mut self) {
        self.commit_as("entry", "");
    }

    /// Replicates the log to every member that is online. Learners catch up gradually.
    fn commit_as(&mut self, what: &str, more: &str) {
        assert!(self.is_led());
        self.last += 1;
        self.history.log.push(Entry {
            voters: self.voters.clone(),
            nodes: self.nodes.clone(),
        });
        let ids = self.nodes.keys().copied();
        let there: Vec<u64> = ids.filter(|id| self.is_there(*id)).collect();
        let votes = |id: &u64| self.voters.iter().any(|v| v.contains(id));
        let (voters, learners): (Vec<u64>, Vec<u64>) = there.into_iter().partition(votes);
        for id in voters {
            self.directory(id).has = self.last;
        }
        self.note(what, more);
        for id in learners {
            let last = self.last;
            let directory = self.directory(id);
            directory.has = last.min(directory.has + 3);
            let to = directory.has;
            self.note(
                "learn",
                &format!(
                    "i |-> <<{}, {}>>, to |-> {to}, ",
                    member_of(id),
                    incarnation_of(id)
                ),
            );
        }
        self.check();
    }

    /// Returns the directory at the recorded address of this id.
    fn directory(&mut self, id: u64) -> &mut Directory {
        let machine = self.machines.get_mut(&self.nodes[&id]);
        &mut machine.expect("it is there").directory
    }

    /// Asserts that every possible quorum contains a member that has the committed entries.
    pub(super) fn check(&self) {
        let lacks = |id: &&u64| {
            let machine = self.machines.values().find(|m| self.is_it(m, **id));
            machine.is_some_and(|m| m.directory.has < self.last)
        };
        for voters in &self.voters {
            let lacking = voters.iter().filter(lacks).count();
            assert!(
                lacking <= voters.len() / 2,
                "the voters {voters:?} lose a committed entry: {self:#?}"
            );
            assert!(voters.iter().all(|id| self.nodes.contains_key(id)));
        }
    }

    fn us(&self) -> u64 {
        self.machines[&self.leader].id().expect("it leads")
    }

    fn view(&self) -> MembershipView {
        let us = self.us();
        let has = |(id, at): (&u64, &String)| {
            let machine = &self.machines[at];
            (self.is_it(machine, *id)).then_some((*id, machine.directory.has))
        };
        let listed = (1..=3).map(|id| MemberAddress {
            id,
            address: identity_of(id, 0),
        });
        let mut view = MembershipView {
            us,
            identity: MemberIdentity {
                cluster: CLUSTER,
                lineage: self.history.lineage,
                incarnation: incarnation_of(us),
            },
            voters: self.voters.clone(),
            nodes: self.nodes.clone(),
            last_index: self.last,
            matched: self.nodes.iter().filter_map(has).collect(),
            requests: self.requests.clone(),
            configured: listed.collect(),
            answers: BTreeMap::new(),
        };
        for at in view.addresses() {
            if let Some(info) = self.info(&at) {
                view.answers.insert(at, info);
            }
        }
        view
    }

    /// Returns a machine's status, if it is running.
    fn info(&self, at: &str) -> Option<MemberInfo> {
        let machine = self.machines.get(at).filter(|m| m.is_up)?;
        let Directory {
            incarnation,
            lineage,
            has,
        } = machine.directory;
        Some(MemberInfo {
            id: machine.member,
            stage: match (incarnation, has) {
                (None, _) => Stage::Blank,
                (Some(_), 0) => Stage::Fresh,
                (Some(_), _) => Stage::Running,
            },
            cluster: incarnation.map_or(Uuid::nil(), |_| CLUSTER),
            incarnation: incarnation.unwrap_or_default(),
            lineage: lineage.max(1),
            // Each machine runs its own process.
            start: self.machines.range(..=at.to_owned()).count() as u64,
            last_index: has,
            directory_state: DirectoryState::Normal,
        })
    }

    /// Lets the leader poll and take the next step. It may die in the middle of that step.
    pub(super) fn poll(&mut self, dies: bool) {
        if !self.is_led() {
            return;
        }
        let view = self.view();
        if let Some(step) = self.members.poll(self.now, &view).step {
            self.perform(&view, step, dies);
        }
        if dies {
            self.elect_another(view.us);
        }
    }

    fn elect_another(&mut self, than: u64) {
        let others = self.voters.iter().flatten().filter(|id| **id != than);
        let others: Vec<u64> = others.copied().collect();
        others.into_iter().for_each(|id| self.elect(member_of(id)));
    }

    fn perform(&mut self, view: &MembershipView, step: Step, dies: bool) {
        match step {
            Step::Adopt(at, incarnation) => {
                let machine = self.machines.get_mut(&at.address).expect("it answered");
                assert_eq!(
                    machine.directory.incarnation, None,
                    "only an empty member is adopted"
                );
                machine.directory.incarnation = Some(incarnation);
                machine.directory.lineage = self.history.lineage;
                self.note("adopt", &format!("m |-> {}, ", at.id));
            }
            Step::TransferLeadership => match transfer_target(view, None) {
                Ok(next) => self.elect_id(next),
                // The operator stops it, as the refusal advises.
                Err(_) => self.elect_another(view.us),
            },
            Step::AddLearner(id, at) => {
                assert!(!self.nodes.contains_key(&id));
                self.nodes.insert(id, at);
                self.commit_as("teach", &format!("m |-> {}, ", member_of(id)));
            }
            Step::SetAddress(id, at) => {
                self.nodes.insert(id, at).expect("it was elsewhere");
                self.commit_as("redirect", &format!("m |-> {}, ", member_of(id)));
            }
            Step::RemoveLearners(ids) => {
                for id in &ids {
                    assert!(!self.voters.iter().any(|v| v.contains(id)));
                    self.nodes.remove(id);
                }
                let member = ids.first().map_or(0, |id| member_of(*id));
                self.commit_as("forget", &format!("m |-> {member}, "));
            }
            Step::SetVoters(voters, _) => self.change_voters(voters, dies),
        }
    }

    /// Changes the voters by joint consensus: first both sets vote, and then only the new one.
    fn change_voters(&mut self, voters: BTreeSet<u64>, dies: bool) {
        if self.voters != [voters.clone()] && self.voters.len() == 1 {
            self.voters.push(voters.clone());
            assert!(self.is_led(), "{voters:?} have no quorum: {self:#?}");
            self.commit_as("vote", &format!("v |-> {}, ", ids_named(&voters)));
            if dies {
                return;
            }
        }
        let before = std::mem::replace(&mut self.voters, vec![voters]);
        if !self.voters[0].contains(&self.us()) {
            // A leader that was elected between the two steps, and is not in the new set, steps down at the second.
            let next = self.voters[0].iter().map(|id| member_of(*id));
            next.collect::<Vec<_>>()
                .into_iter()
                .for_each(|member| self.elect(member));
        }
        let gone = before.into_iter().flatten();
        for id in gone
            .filter(|id| !self.voters[0].contains(id))
            .collect::<Vec<_>>()
        {
            self.nodes.remove(&id);
        }
        self.commit_as("settle", "");
    }

    pub(super) fn pass(&mut self) {
        self.now = self.now.plus_ms(REJOIN_AFTER_MS / 3);
        if self.is_led() {
            self.commit();
        }
    }

    /// Makes this member the leader, if it can win an election.
    pub(super) fn elect(&mut self, member: u64) {
        let ids = self
            .nodes
            .keys()
            .copied()
            .filter(|id| member_of(*id) == member);
        let ids: Vec<u64> = ids.collect();
        ids.into_iter().for_each(|id| self.elect_id(id));
    }

    fn elect_id(&mut self, id: u64) {
        let has = |id: u64| self.machines[&self.nodes[&id]].directory.has;
        let votes = self.voters.iter().any(|v| v.contains(&id));
        let gives = |other: u64| self.is_there(other) && has(other) <= has(id);
        if votes && self.is_there(id) && self.is_majority(gives) {
            assert_eq!(
                has(id),
                self.last,
                "{id} is the leader, and lacks a committed entry"
            );
            self.leader = self.nodes[&id].clone();
            self.leads = true;
            self.members.begin(self.now);
            // Replicating the leader's first entry also brings the voters up to the end of the log.
            let voters: BTreeSet<u64> = self.voters.iter().flatten().copied().collect();
            for id in voters
                .into_iter()
                .filter(|id| self.is_there(*id))
                .collect::<Vec<_>>()
            {
                self.directory(id).has = self.last;
            }
            self.note("elect", &format!("x |-> {}, ", machine_name(&self.leader)));
        }
    }

    fn both(&mut self, member: u64) -> [&mut Machine; 2] {
        let mut machines = self.machines.values_mut().filter(|m| m.member == member);
        [(); 2].map(|()| machines.next().expect("each has two"))
    }

    pub(super) fn switch(&mut self, member: u64) {
        let [is_up, _] = self.both(member).map(|machine| {
            machine.is_up = !machine.is_up;
            machine.is_up
        });
        let what = if is_up { "up" } else { "down" };
        self.note(what, &format!("m |-> {member}, "));
        if self.machines[&self.leader].member == member {
            self.leads = false;
            self.elect(member);
        }
    }

    /// Loses a member's directories, provided that a majority still has all entries. A greater loss needs `--recover`.
    pub(super) fn lose(&mut self, member: u64) {
        let has_all = |id: u64| {
            let machine = self.machines.values().find(|m| self.is_it(m, id));
            member_of(id) != member && machine.is_some_and(|m| m.directory.has == self.last)
        };
        if self.is_majority(has_all) && self.machines[&self.leader].member != member {
            self.lose_now(member);
        }
    }

    fn lose_now(&mut self, member: u64) {
        for machine in self.both(member) {
            let keeps = machine.id().is_some() && !machine.is_fresh();
            let lost = std::mem::take(&mut machine.directory);
            machine.lost = keeps.then_some(lost).or(machine.lost.take());
        }
        self.note("lose", &format!("m |-> {member}, "));
    }

    /// Restores a member's lost directory, as it was when the member last ran.
    pub(super) fn put_back(&mut self, member: u64) {
        for machine in self.both(member) {
            if machine.directory.incarnation.is_none() {
                machine.directory = machine.lost.take().unwrap_or_default();
            }
        }
        self.note("back", &format!("m |-> {member}, "));
    }

    /// Moves a member's disks from one of its machines to the other.
    pub(super) fn swap(&mut self, member: u64) {
        let leads = self.machines[&self.leader].member == member;
        let [one, other] = self.both(member);
        if !leads && !one.is_fresh() && !other.is_fresh() {
            std::mem::swap(&mut one.directory, &mut other.directory);
            self.note("move", &format!("m |-> {member}, "));
        }
    }

    /// Moves disks back to their recorded addresses, because the operator cannot announce a new address without a
    /// leader.
    fn swap_back(&mut self) {
        let lineage = self.history.lineage;
        // If a member has several incarnations, only the voting one counts.
        let votes = |id: &u64| self.voters.iter().any(|v| v.contains(id));
        let mut nodes = self.nodes.clone();
        nodes.retain(|id, _| votes(id));
        for (id, at) in nodes {
            let [one, other] = self.both(member_of(id));
            let is_elsewhere = |m: &Machine, identity: usize| {
                let is_it = m.id() == Some(id) && m.directory.lineage == lineage;
                is_it && identity_of(member_of(id), identity) != at
            };
            if is_elsewhere(one, 0) || is_elsewhere(other, 1) {
                std::mem::swap(&mut one.directory, &mut other.directory);
            }
        }
    }

    /// Lets a member with data of the newest lineage recover the cluster alone, unless a quorum is left.
    pub(super) fn recover(&mut self, member: u64) {
        let is_left = |(_, m): &(&String, &Machine)| {
            let of_this = m.directory.lineage == self.history.lineage;
            m.member == member && of_this && m.directory.has > 0
        };
        let Some((at, machine)) = self.machines.iter().find(is_left) else {
            return;
        };
        let (at, had) = (at.clone(), machine.directory.clone());
        let mut history = self.history.clone();
        history
            .log
            .truncate(usize::try_from(had.has).expect("some entries"));
        let max_level = history.log.last().expect("it has something");
        // Its configuration file has the current addresses of the members.
        let asked: BTreeSet<&String> = max_level
            .nodes
            .values()
            .chain(self.nodes.values())
            .collect();
        let others: Vec<MemberInfo> = asked.iter().filter_map(|at| self.info(at)).collect();
        if surviving_quorum(member, CLUSTER, &max_level.voters, &others).is_none() {
            let lineage = lineage_after(history.lineage, lineage_class(member, &[]));
            self.begin_lineage((member, at), history, (lineage, had.incarnation), "recover");
        }
    }

    /// Loses all members, and restores one from the bucket.
    pub(super) fn lose_all(&mut self, member: u64) {
        let Some(image) = self.image.clone() else {
            return;
        };
        for member in 1..=MEMBERS {
            self.lose_now(member);
        }
        let after = self.known + LINEAGES_SKIPPED;
        let lineage = lineage_after(after, lineage_class(member, &[]));
        self.begin_lineage(
            (member, identity_of(member, 0)),
            image,
            (lineage, None),
            "restore",
        );
        self.known = self.history.lineage;
    }

    fn begin_lineage(
        &mut self,
        (member, at): (u64, String),
        mut history: History,
        (lineage, incarnation): (Option<u16>, Option<u16>),
        how: &str,
    ) {
        let last = history.log.last_mut().expect("never empty");
        let ids = last.nodes.keys().copied();
        let incarnation = next_incarnation(ids, incarnation.unwrap_or_default());
        let id = id_of(member, incarnation);
        *last = Entry {
            voters: vec![[id].into()],
            nodes: [(id, at.clone())].into(),
        };
        (self.voters, self.nodes) = (last.voters.clone(), last.nodes.clone());
        self.last = history.log.len() as u64;
        history.lineage = lineage.expect("there are enough");
        self.history = history;
        self.requests.clear();
        self.leads = false;
        self.machines.get_mut(&at).expect("just seen").directory = Directory {
            incarnation: Some(incarnation),
            lineage: self.history.lineage,
            has: self.last,
        };
        let (at, lineage) = (machine_name(&at), self.history.lineage);
        self.note(how, &format!("x |-> {at}, o |-> {lineage}, "));
        self.elect(member);
    }

    /// Lets the leader upload a metadata backup.
    pub(super) fn upload_backup(&mut self) {
        if self.is_led() {
            self.image = Some(self.history.clone());
            self.known = self.known.max(self.history.lineage);
            self.note("ship", "");
        }
    }

    fn submit_request(&mut self, member: u64, address: String) {
        let over = self.view().last_incarnation_for(member, &address);
        let at = match &*address {
            "" => "<<0, 1>>".into(),
            at => machine_name(at),
        };
        self.requests.insert(
            member,
            DesiredMember {
                address,
                last_incarnation: over,
            },
        );
        self.commit_as(
            "wish",
            &format!("m |-> {member}, at |-> {at}, o |-> {over}, "),
        );
    }

    pub(super) fn request_add(&mut self, member: u64, index: usize) {
        if self.is_led() {
            self.submit_request(member, identity_of(member, index));
        }
    }

    /// Requests the removal of a member, unless it is the last one.
    pub(super) fn request_removal(&mut self, member: u64) {
        if self.is_led()
            && self
                .view()
                .desired_members()
                .keys()
                .any(|other| *other != member)
        {
            self.submit_request(member, String::new());
        }
    }

    /// Brings all members online, follows the advice in the refusals, and asserts that all requests take effect.
    pub(super) fn settle(&mut self) {
        self.machines.values_mut().for_each(|m| m.is_up = true);
        if !self.is_led() {
            self.swap_back();
            (1..=MEMBERS).for_each(|member| self.elect(member));
        }
        assert!(self.is_led(), "there is no leader: {self:#?}");
        for _ in 0..POLLS_MAX {
            self.pass();
            let view = self.view();
            let look = self.members.poll(self.now, &view);
            let unfit = look
                .members
                .iter()
                .filter(|m| matches!(m.state, MemberState::Unusable(_)));
            for unfit in unfit {
                let machine = self
                    .machines
                    .get_mut(&unfit.at.address)
                    .expect("it answered");
                machine.directory = Directory::default();
            }
            if let Some(step) = look.step {
                self.perform(&view, step, false);
            }
        }
        let wanted = self.view().desired_members();
        let there = self
            .nodes
            .iter()
            .map(|(id, at)| (member_of(*id), at.clone()));
        assert_eq!(there.collect::<BTreeMap<_, _>>(), wanted, "{self:#?}");
        assert_eq!(
            self.nodes.len(),
            wanted.len(),
            "a member is listed twice: {self:#?}"
        );
        let all: BTreeSet<u64> = self.nodes.keys().copied().collect();
        assert_eq!(self.voters, [all], "{self:#?}");
    }
}
