//! What daemons reported to this leader: kept in memory, gone with its term.
//!
//! Time comes in as an argument; nothing here waits or sends.

use super::upgrade::Program;
use super::{REPORT_ITEMS_MAX, REPORT_TEXT_MAX, RESILVER_HISTORY_MAX};
use control_api::{
    Liveness, Report, ReportContents, Reporter, ResilverOutcome, ResilverReport, StoreHealth,
    StoreReport, VolumeReport,
};
use control_state::ClientId;
use shardmap::units::{Generation, Moment, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use uuid::Uuid;

#[derive(Debug)]
struct Heard {
    run: Uuid,
    /// When this run was heard of first.
    began: Moment,
    client: Option<ClientId>,
    turn: u64,
    contents: ReportContents,
    at: Moment,
    connection: u64,
    liveness: Liveness,
}

/// Something worth a line in the event log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    /// A daemon is heard of again, overdue, or given up.
    Liveness(Reporter, Liveness),
    ResilverBegan(ResilverReport),
    ResilverEnded(ResilverReport),
    /// Another process with the identity of a daemon that is alive was refused.
    TwinRefused(Reporter),
    /// A server was refused a store that another one serves.
    CopyRefused(StoreId, ServerId),
    /// Others begin to take the place of a store.
    Replaced(StoreId),
}

/// For so long a store counts as set back, or as copied, after it has asked; it asks again after a minute at the
/// latest.
const ASKED_MS: u64 = 150_000;

/// For so long a volume does not go back to a store that had no room for it.
const TOO_SMALL_MS: u64 = 24 * 3_600_000;

/// Within this time every store has said how full it is, and what its slices hold.
const MOVED_MS: u64 = 30_000;

/// For so long a copy is expected to go on after its last word: its client restarts, or another one takes over.
const GIVEN_MS: u64 = 10 * 60_000;

/// The leader's memory.
#[derive(Debug, Default)]
pub(super) struct Health {
    suspect_after_ms: u64,
    offline_after_ms: u64,
    since: Moment,
    heard: BTreeMap<Reporter, Heard>,
    programs: BTreeMap<Reporter, Rc<Program>>,
    /// Processes that were refused last for having the identity of a daemon that is alive.
    twins: BTreeMap<Reporter, ClientId>,
    history: VecDeque<ResilverReport>,
    /// When stores that were set back asked last what of them is lost.
    set_back: BTreeMap<StoreId, Moment>,
    /// Who was refused a store that another server serves, and when.
    copies: BTreeMap<StoreId, (ServerId, Moment)>,
    /// Since when stores are away.
    away: BTreeMap<StoreId, Moment>,
    /// Those whose place others take.
    replaced: BTreeSet<StoreId>,
    /// When stores last had no room for a volume that was to move there.
    too_small: BTreeMap<(VolumeId, StoreId), Moment>,
    /// When volumes were last seen to get another store, or to leave one.
    moved: BTreeMap<VolumeId, Moment>,
    /// What a store of a volume was being given, and when that was said last.
    given: BTreeMap<VolumeId, (Generation, Moment)>,
}

impl Health {
    pub(super) fn new(suspect_after_ms: u64, offline_after_ms: u64) -> Self {
        assert!(suspect_after_ms < offline_after_ms);
        Self {
            suspect_after_ms,
            offline_after_ms,
            ..Self::default()
        }
    }

    /// A new term as leader begins with nothing.
    pub(super) fn begin(&mut self, now: Moment) {
        self.since = now;
        self.heard.clear();
        self.programs.clear();
        self.twins.clear();
        self.history.clear();
        self.set_back.clear();
        self.copies.clear();
        self.away.clear();
        self.replaced.clear();
        self.too_small.clear();
        self.moved.clear();
        self.given.clear();
    }

    /// The generation that a store of a volume is being given.
    pub(super) fn given(&self, now: Moment, volume: VolumeId) -> Option<Generation> {
        let (generation, at) = self.given.get(&volume)?;
        (now < at.plus_ms(GIVEN_MS)).then_some(*generation)
    }

    /// Whether a copy may go on that only the leader before has heard of.
    pub(super) fn may_not_know_of_copies(&self, now: Moment) -> bool {
        now < self.since.plus_ms(GIVEN_MS)
    }

    pub(super) fn forget_copies(&mut self, now: Moment) {
        self.given.retain(|_, (_, at)| now < at.plus_ms(GIVEN_MS));
    }

    pub(super) fn note_moving(&mut self, now: Moment, moving: Vec<VolumeId>) {
        self.moved.retain(|_, at| now < at.plus_ms(MOVED_MS));
        self.moved.extend(moving.into_iter().map(|id| (id, now)));
    }

    /// Volumes that have moved since stores have said for certain how full they are.
    pub(super) fn moved(&self) -> BTreeSet<VolumeId> {
        self.moved.keys().copied().collect()
    }

    pub(super) fn note_too_small(&mut self, now: Moment, found: Vec<(VolumeId, StoreId)>) {
        self.too_small
            .retain(|_, at| now < at.plus_ms(TOO_SMALL_MS));
        self.too_small.extend(found.into_iter().map(|of| (of, now)));
    }

    pub(super) fn too_small(&self, now: Moment) -> BTreeSet<(VolumeId, StoreId)> {
        let lately = self.too_small.iter();
        let lately = lately.filter(|(_, at)| now < at.plus_ms(TOO_SMALL_MS));
        lately.map(|(of, _)| *of).collect()
    }

    /// These stores are away now, and no others.
    pub(super) fn note_away(&mut self, now: Moment, away: &BTreeSet<StoreId>) {
        self.away.retain(|store, _| away.contains(store));
        for store in away {
            self.away.entry(*store).or_insert(now);
        }
    }

    /// Stores that are away, and for how many nanoseconds.
    pub(super) fn away(&self, now: Moment) -> impl Iterator<Item = (StoreId, u64)> + '_ {
        let away = self.away.iter();
        away.map(move |(store, since)| (*store, now.since_ns(*since)))
    }

    pub(super) fn away_ns(&self, now: Moment, store: StoreId) -> u64 {
        let since = self.away.get(&store);
        since.map_or(0, |since| now.since_ns(*since))
    }

    /// Others take the place of these stores, and of no others; those of which that is new.
    pub(super) fn note_replaced(&mut self, replaced: &BTreeSet<StoreId>) -> Vec<StoreId> {
        let new = replaced.difference(&self.replaced).copied().collect();
        self.replaced.clone_from(replaced);
        new
    }

    /// A server is refused a store that another one serves: what to note, if that is new.
    pub(super) fn on_copy(
        &mut self,
        now: Moment,
        store: StoreId,
        server: ServerId,
    ) -> Option<Transition> {
        let known = self.copy_at(now, store) == Some(server);
        self.copies.insert(store, (server, now));
        (!known).then_some(Transition::CopyRefused(store, server))
    }

    /// The server that was refused the store lately.
    pub(super) fn copy_at(&self, now: Moment, store: StoreId) -> Option<ServerId> {
        let (server, at) = self.copies.get(&store)?;
        (now < at.plus_ms(ASKED_MS)).then_some(*server)
    }

    /// A store that was set back asks what of it is lost.
    pub(super) fn on_set_back(&mut self, now: Moment, store: StoreId) {
        self.set_back.insert(store, now);
    }

    /// Whether it asked so lately that it would ask again.
    pub(super) fn was_set_back(&self, now: Moment, store: StoreId) -> bool {
        let asked = self.set_back.get(&store);
        asked.is_some_and(|at| now < at.plus_ms(ASKED_MS))
    }

    /// A daemon reports over a connection of this program.
    pub(super) fn on_program(&mut self, of: Reporter, program: &Rc<Program>) {
        self.programs.insert(of, Rc::clone(program));
    }

    /// The program that reported last as this daemon.
    pub(super) fn program(&self, of: Reporter) -> Option<&Program> {
        self.programs.get(&of).map(Rc::as_ref)
    }

    /// Why a report cannot be taken, if so.
    pub(super) fn check(report: &Report) -> Result<(), String> {
        let Some(c) = &report.contents else {
            return Ok(());
        };
        let troubles = || c.stores.iter().flat_map(|s| &s.not_restored);
        let items = c.stores.len().max(c.volumes.len()).max(c.resilvers.len());
        let items = items.max(troubles().count());
        if items > REPORT_ITEMS_MAX {
            return Err(format!(
                "a report of {items} items; at most {REPORT_ITEMS_MAX}"
            ));
        }
        let stores = c
            .stores
            .iter()
            .map(|s| s.note.len().max(s.path.len()).max(s.serial.len()));
        let volumes = c.volumes.iter().map(|v| v.note.len().max(v.device.len()));
        let troubles = troubles().map(|t| t.why.len());
        let longest = stores.chain(volumes).chain(troubles).max().unwrap_or(0);
        if longest > REPORT_TEXT_MAX {
            return Err(format!(
                "a text of {longest} bytes; at most {REPORT_TEXT_MAX}"
            ));
        }
        Ok(())
    }

    /// Whether a process may act as a daemon: not while another one with the same identity is alive, as when a
    /// machine was copied. The error tells for how long that was not heard, in milliseconds, and what to note.
    pub(super) fn admit(
        &mut self,
        now: Moment,
        of: Reporter,
        client: ClientId,
    ) -> Result<(), (u64, Option<Transition>)> {
        let Some(heard) = self.heard.get(&of) else {
            return Ok(());
        };
        let other = heard.client.is_some_and(|known| known != client);
        if !other || heard.liveness != Liveness::Online {
            return Ok(());
        }
        let is_new = self.twins.insert(of, client) != Some(client);
        let silent_ms = now.since_ns(heard.at) / 1_000_000;
        Err((silent_ms, is_new.then_some(Transition::TwinRefused(of))))
    }

    /// Takes a report. The first result is false if its contents are wanted.
    pub(super) fn on_report(
        &mut self,
        now: Moment,
        connection: u64,
        report: Report,
    ) -> (bool, Vec<Transition>) {
        let Report {
            from,
            run,
            client,
            turn,
            contents,
        } = report;
        let mut transitions = Vec::new();
        let Some(contents) = contents else {
            let Some(heard) = self
                .heard
                .get_mut(&from)
                .filter(|h| h.run == run && h.turn == turn)
            else {
                return (false, transitions);
            };
            heard.at = now;
            heard.connection = connection;
            if heard.liveness != Liveness::Online {
                heard.liveness = Liveness::Online;
                transitions.push(Transition::Liveness(from, Liveness::Online));
            }
            return (true, transitions);
        };
        let before = self.heard.remove(&from);
        if let Some(before) = &before {
            if before.liveness != Liveness::Online {
                transitions.push(Transition::Liveness(from, Liveness::Online));
            }
            transitions.extend(resilver_steps(&before.contents, &contents));
        }
        for resilver in &contents.resilvers {
            if resilver.outcome != ResilverOutcome::Running {
                self.remember(*resilver);
            } else if resilver.generation > Generation(0) {
                let given = (resilver.generation, now);
                self.given.insert(resilver.volume, given);
            }
        }
        let liveness = Liveness::Online;
        let same_run = before.filter(|before| before.run == run);
        let began = same_run.map_or(now, |before| before.began);
        self.heard.insert(
            from,
            Heard {
                run,
                began,
                client,
                turn,
                contents,
                at: now,
                connection,
                liveness,
            },
        );
        (true, transitions)
    }

    fn remember(&mut self, ended: ResilverReport) {
        if self.history.iter().any(|r| same_resilver(r, &ended)) {
            return;
        }
        self.history.push_back(ended);
        while self.history.len() > RESILVER_HISTORY_MAX {
            self.history.pop_front();
        }
    }

    /// Daemons whose last word came over this connection are suspect at once.
    pub(super) fn on_connection_lost(&mut self, connection: u64) -> Vec<Transition> {
        let lost = self
            .heard
            .iter_mut()
            .filter(|(_, h)| h.connection == connection && h.liveness == Liveness::Online);
        lost.map(|(from, heard)| {
            heard.liveness = Liveness::Suspect;
            Transition::Liveness(*from, Liveness::Suspect)
        })
        .collect()
    }

    /// Reports that are overdue by now.
    pub(super) fn on_time(&mut self, now: Moment) -> Vec<Transition> {
        let mut transitions = Vec::new();
        for (from, heard) in &mut self.heard {
            let silent = now.since_ns(heard.at);
            let due = if silent >= self.offline_after_ms * 1_000_000 {
                Liveness::Offline
            } else if silent >= self.suspect_after_ms * 1_000_000 {
                Liveness::Suspect
            } else {
                continue;
            };
            if due > heard.liveness {
                heard.liveness = due;
                transitions.push(Transition::Liveness(*from, due));
            }
        }
        transitions
    }

    /// When [`Self::on_time`] has something to do next.
    pub(super) fn next_deadline(&self) -> Option<Moment> {
        let due = self
            .heard
            .values()
            .filter_map(|heard| match heard.liveness {
                Liveness::Online | Liveness::Unknown => {
                    Some(heard.at.plus_ms(self.suspect_after_ms))
                }
                Liveness::Suspect => Some(heard.at.plus_ms(self.offline_after_ms)),
                Liveness::Offline => None,
            });
        due.min()
    }

    /// When a daemon that is heard of now is overdue, if nothing more is heard of it.
    pub(super) const fn deadline_of_news(&self, now: Moment) -> Moment {
        now.plus_ms(self.suspect_after_ms)
    }

    /// How alive a daemon is. One that a leader has never heard of is given time first.
    pub(super) fn liveness(&self, now: Moment, of: Reporter) -> Liveness {
        match self.heard.get(&of) {
            Some(heard) => heard.liveness,
            None if now.since_ns(self.since) >= self.offline_after_ms * 1_000_000 => {
                Liveness::Offline
            }
            None => Liveness::Unknown,
        }
    }

    /// Whether nothing was heard of a daemon for so long that it may be taken for dead. A broken connection
    /// says nothing of that.
    pub(super) fn is_silent(&self, now: Moment, of: Reporter) -> bool {
        self.silence_ns(now, of) >= self.suspect_after_ms * 1_000_000
    }

    /// How long nothing was heard of a daemon; a leader begins to count when it becomes one.
    pub(super) fn silence_ns(&self, now: Moment, of: Reporter) -> u64 {
        let heard_at = self.heard.get(&of).map_or(self.since, |heard| heard.at);
        now.since_ns(heard_at)
    }

    /// The last report of each store.
    pub(super) fn stores(&self) -> BTreeMap<StoreId, &StoreReport> {
        let all = self.heard.values().flat_map(|h| &h.contents.stores);
        all.map(|s| (s.store, s)).collect()
    }

    /// What a server has said last of a store.
    pub(super) fn says_of(&self, server: ServerId, store: StoreId) -> Option<&StoreReport> {
        let heard = self.heard.get(&Reporter::Server(server))?;
        heard.contents.stores.iter().find(|s| s.store == store)
    }

    /// How a store of a server is. If the server does not speak of it, its disk is missing, or was replaced.
    pub(super) fn store(
        &self,
        now: Moment,
        server: ServerId,
        store: StoreId,
    ) -> Option<StoreReport> {
        if let Some(said) = self.says_of(server, store) {
            let held = Vec::new(); // for the leader alone
            return Some(StoreReport {
                held,
                ..said.clone()
            });
        }
        let note = "its server has not opened it: the disk is missing, holds another store, or is not in storaged.toml";
        self.speaks_of_stores(now, server).then(|| StoreReport {
            store,
            health: StoreHealth::Faulted,
            used_bytes: 0,
            size_bytes: 0,
            note: note.to_owned(),
            ..StoreReport::default()
        })
    }

    /// Whether a store of a server is faulted, as [`Self::store`] says.
    pub(super) fn is_lost(&self, now: Moment, server: ServerId, store: StoreId) -> bool {
        self.says_of(server, store).map_or_else(
            || self.speaks_of_stores(now, server),
            |said| said.health == StoreHealth::Faulted,
        )
    }

    /// Whether it has said all that it has. One that has just started may not have opened any.
    fn speaks_of_stores(&self, now: Moment, server: ServerId) -> bool {
        let heard = self.heard.get(&Reporter::Server(server));
        heard.is_some_and(|h| {
            let has_begun = now >= h.began.plus_ms(self.offline_after_ms);
            h.liveness == Liveness::Online && (has_begun || !h.contents.stores.is_empty())
        })
    }

    /// Whether a daemon has reported to this leader.
    pub(super) fn has_heard(&self, of: Reporter) -> bool {
        self.heard.contains_key(&of)
    }

    /// The last report about a volume by the daemon that has it.
    pub(super) fn volume(&self, of: Reporter, volume: VolumeId) -> Option<&VolumeReport> {
        self.heard
            .get(&of)?
            .contents
            .volumes
            .iter()
            .find(|v| v.volume == volume)
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &ResilverReport> {
        let all = self
            .heard
            .values()
            .filter(|h| h.liveness == Liveness::Online);
        all.flat_map(|h| &h.contents.resilvers)
            .filter(|r| r.outcome == ResilverOutcome::Running)
    }

    /// Ended resilvers, oldest first.
    pub(super) fn history(&self) -> impl Iterator<Item = &ResilverReport> {
        self.history.iter()
    }

    /// Stores that are used to so many percent.
    pub(super) fn full_stores(&self, high_water_percent: u32) -> BTreeSet<StoreId> {
        let full = |s: &&StoreReport| s.used_percent() >= u64::from(high_water_percent);
        let all = self.stores().into_values();
        all.filter(full).map(|s| s.store).collect()
    }
}

fn same_resilver(a: &ResilverReport, b: &ResilverReport) -> bool {
    (a.volume, a.store, a.started_unix_ms) == (b.volume, b.store, b.started_unix_ms)
}

fn resilver_steps(before: &ReportContents, after: &ReportContents) -> Vec<Transition> {
    let mut steps = Vec::new();
    for now in &after.resilvers {
        let then = before.resilvers.iter().find(|r| same_resilver(r, now));
        let running = now.outcome == ResilverOutcome::Running;
        match then {
            None => {
                steps.push(Transition::ResilverBegan(*now));
                if !running {
                    steps.push(Transition::ResilverEnded(*now));
                }
            }
            Some(then) if then.outcome == ResilverOutcome::Running && !running => {
                steps.push(Transition::ResilverEnded(*now));
            }
            Some(_) => {}
        }
    }
    steps
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::ServerId;

    const A: Reporter = Reporter::Server(ServerId(1));
    const FIRST: ClientId = ClientId(Uuid::from_u128(7));
    const SECOND: ClientId = ClientId(Uuid::from_u128(8));

    fn report(turn: u64, contents: Option<ReportContents>) -> Report {
        Report {
            from: A,
            run: Uuid::from_u128(1),
            client: Some(FIRST),
            turn,
            contents,
        }
    }

    fn at_ms(ms: u64) -> Moment {
        Moment(0).plus_ms(ms)
    }

    fn resilver(outcome: ResilverOutcome) -> ReportContents {
        let r = ResilverReport {
            volume: VolumeId([1; 16]),
            store: StoreId(1),
            started_unix_ms: 5,
            done_bytes: 0,
            total_bytes: 9,
            bytes_per_s: 1,
            outcome,
            ended_unix_ms: 0,
            generation: Generation(1),
        };
        ReportContents {
            resilvers: vec![r],
            ..ReportContents::default()
        }
    }

    #[test]
    fn silence_makes_suspect_then_offline_then_a_heartbeat_online() {
        let mut health = Health::new(10, 30);
        health.begin(at_ms(0));
        assert_eq!(health.liveness(at_ms(0), A), Liveness::Unknown);
        let first = health.on_report(at_ms(1), 7, report(1, Some(ReportContents::default())));
        assert_eq!(first, (true, vec![]));
        assert_eq!(health.next_deadline(), Some(at_ms(11)));
        assert_eq!(health.on_time(at_ms(10)), []);
        assert_eq!(
            health.on_time(at_ms(11)),
            [Transition::Liveness(A, Liveness::Suspect)]
        );
        assert_eq!(health.on_time(at_ms(12)), [], "said once");
        assert_eq!(health.next_deadline(), Some(at_ms(31)));
        assert_eq!(
            health.on_time(at_ms(31)),
            [Transition::Liveness(A, Liveness::Offline)]
        );
        assert_eq!(health.next_deadline(), None);
        let back = health.on_report(at_ms(40), 8, report(1, None));
        assert_eq!(
            back,
            (true, vec![Transition::Liveness(A, Liveness::Online)])
        );
    }

    /// Its only disk was replaced by an empty one.
    #[test]
    fn a_server_without_any_store_has_lost_those_that_it_had() {
        let mut health = Health::new(10, 30);
        let (server, store) = (ServerId(1), StoreId(1));
        for (ms, turn) in [(5, 1), (20, 2), (34, 3)] {
            health.on_report(at_ms(ms), 1, report(turn, Some(ReportContents::default())));
            assert!(
                !health.is_lost(at_ms(ms), server, store),
                "it may be opening it"
            );
        }
        assert!(health.is_lost(at_ms(35), server, store));
        let said = health.store(at_ms(35), server, store).unwrap();
        assert_eq!(said.health, StoreHealth::Faulted);
        let again = Report {
            run: Uuid::from_u128(2),
            ..report(1, Some(ReportContents::default()))
        };
        health.on_report(at_ms(36), 2, again);
        assert!(
            !health.is_lost(at_ms(37), server, store),
            "it has just started"
        );
    }

    #[test]
    fn a_heartbeat_about_unknown_contents_asks_for_them() {
        let mut health = Health::new(10, 30);
        assert!(!health.on_report(at_ms(0), 1, report(1, None)).0);
        assert!(
            health
                .on_report(at_ms(0), 1, report(1, Some(ReportContents::default())))
                .0
        );
        assert!(health.on_report(at_ms(0), 1, report(1, None)).0);
        assert!(
            !health.on_report(at_ms(0), 1, report(2, None)).0,
            "an older turn is here"
        );
    }

    #[test]
    fn a_broken_connection_makes_suspect_at_once_unless_another_came_since() {
        let mut health = Health::new(10, 30);
        health.on_report(at_ms(0), 1, report(1, Some(ReportContents::default())));
        health.on_report(at_ms(0), 2, report(1, None));
        assert_eq!(health.on_connection_lost(1), []);
        assert_eq!(
            health.on_connection_lost(2),
            [Transition::Liveness(A, Liveness::Suspect)]
        );
    }

    #[test]
    fn a_resilver_is_told_at_its_beginning_and_end_and_remembered_once() {
        let mut health = Health::new(10, 30);
        health.on_report(at_ms(0), 1, report(1, Some(ReportContents::default())));
        let (_, told) = health.on_report(
            at_ms(0),
            1,
            report(2, Some(resilver(ResilverOutcome::Running))),
        );
        assert!(matches!(told[..], [Transition::ResilverBegan(_)]));
        assert_eq!(health.running().count(), 1);
        for turn in 3..5 {
            let done = Some(resilver(ResilverOutcome::Complete));
            let (_, told) = health.on_report(at_ms(0), 1, report(turn, done));
            assert_eq!(told.len(), usize::from(turn == 3));
        }
        assert_eq!((health.running().count(), health.history().count()), (0, 1));
    }

    #[test]
    fn a_copy_of_a_daemon_is_refused_as_long_as_that_is_alive() {
        let mut health = Health::new(10, 30);
        assert_eq!(health.admit(at_ms(0), A, SECOND), Ok(()), "not heard of");
        health.on_report(at_ms(0), 1, report(1, Some(ReportContents::default())));
        assert_eq!(health.admit(at_ms(1), A, FIRST), Ok(()));
        let noted = Some(Transition::TwinRefused(A));
        assert_eq!(health.admit(at_ms(2), A, SECOND), Err((2, noted)));
        assert_eq!(
            health.admit(at_ms(3), A, SECOND),
            Err((3, None)),
            "said once"
        );
        health.on_connection_lost(1);
        assert_eq!(health.admit(at_ms(4), A, SECOND), Ok(()), "it has gone");
    }

    #[test]
    fn a_daemon_that_does_not_say_as_whom_it_sends_commands_is_not_compared() {
        let mut health = Health::new(10, 30);
        let mut older = report(1, Some(ReportContents::default()));
        older.client = None;
        health.on_report(at_ms(0), 1, older);
        assert_eq!(health.admit(at_ms(1), A, SECOND), Ok(()));
    }

    #[test]
    fn a_daemon_never_heard_of_is_offline_after_a_while() {
        let mut health = Health::new(10, 30);
        health.begin(at_ms(100));
        assert_eq!(health.liveness(at_ms(129), A), Liveness::Unknown);
        assert_eq!(health.liveness(at_ms(130), A), Liveness::Offline);
    }

    #[test]
    fn a_store_is_full_by_its_data_or_its_metadata() {
        let mut health = Health::new(10, 30);
        let store = |n, used_bytes| StoreReport {
            store: StoreId(n),
            used_bytes,
            size_bytes: 1000,
            ..StoreReport::default()
        };
        let stores = vec![
            store(1, 849),
            store(2, 850),
            StoreReport {
                metadata_percent: 85,
                ..store(3, 0)
            },
        ];
        let contents = ReportContents {
            stores,
            ..ReportContents::default()
        };
        health.on_report(at_ms(0), 1, report(1, Some(contents)));
        let full = |percent| health.full_stores(percent);
        assert_eq!(full(85), BTreeSet::from([StoreId(2), StoreId(3)]));
        assert_eq!(full(86), BTreeSet::new());
    }

    #[test]
    fn an_oversized_report_is_refused() {
        let contents = ReportContents {
            volumes: vec![VolumeReport {
                volume: VolumeId([0; 16]),
                health: control_api::VolumeHealth::Online,
                device: "x".repeat(REPORT_TEXT_MAX + 1),
                note: String::new(),
            }],
            ..ReportContents::default()
        };
        assert!(Health::check(&report(1, Some(contents))).is_err());
        assert!(Health::check(&report(1, None)).is_ok());
    }
}
