//! Answers questions: commands through the log, listings from the state, watches when it changes.

use super::health::Health;
use super::lists::Rung;
use super::node::Node;
use super::page::Page;
use super::proposals::Unproposed;
use super::upgrade::Program;
use super::views::Scene;
use super::{COMMAND_BYTES_MAX, LOG_FILL_PERCENT_MAX};
use crate::raft::record;
use control_api::wall_clock::unix_ms;
use control_api::{
    Answer, ClusterView, Filter, Listing, Question, Report, Reporter, Resilvers, SchedulesView,
    Versioned,
};
use control_state::{
    ClientId, Command, Envelope, HostId, NewVolume, Refusal, RefusalCode, VolumeChange, fsck,
};
use futures::future::select_all;
use shardmap::level::Level;
use shardmap::units::ServerId;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;

/// Changes within this time travel together to who follows everything.
const GATHER: Duration = Duration::from_millis(100);

fn resilvers(scene: &Scene<'_>, version: u64) -> Answer {
    Answer::Resilvers(Resilvers {
        version,
        running: scene.health.running().map(|r| scene.resilver(r)).collect(),
        history: scene.health.history().map(|r| scene.resilver(r)).collect(),
    })
}

fn schedules(scene: &Scene<'_>) -> Answer {
    Answer::Schedules(SchedulesView {
        level: scene.state.level(),
        now_unix_ms: unix_ms(),
        list: scene.state.schedules().cloned().collect(),
    })
}

impl Node {
    /// Answers one question that a program asked over a connection.
    pub(super) async fn answer(
        self: &Rc<Self>,
        (connection, program): (u64, &Rc<Program>),
        question: Question,
    ) -> Answer {
        if question != Question::MemberStatus {
            if !self.is_leader() {
                return self.not_leader();
            }
            if let Err(refusal) = self.check_program(program, &question) {
                return Answer::Refused(refusal);
            }
        }
        match question {
            Question::MemberStatus => Answer::MemberStatus(self.status()),
            Question::Command {
                client,
                sequence,
                command,
            } => self.carry_out(client, sequence, command).await,
            Question::Report(report) => self.take_report((connection, program), report),
            Question::Upgrade => self.answer_upgrade().await,
            Question::Members => self.answer_members().await,
            Question::HandOver { from, to } => self.answer_hand_over(from, to).await,
            Question::Events { after, wait } => {
                let news = vec![self.machine.applied()];
                self.when(true, news, |node| node.events(after, wait)).await
            }
            Question::WatchSlices {
                server,
                after,
                known,
            } => self.watch_slices(server, after, known).await,
            Question::WatchAttachments { host, after, known } => {
                self.watch_attachments(host, after, known).await
            }
            Question::Cluster => self.show(|scene| self.cluster_view(scene)).await,
            Question::Schedules => self.show(schedules).await,
            Question::Health => self.show(|scene| scene.health_summary().into()).await,
            Question::DryRun(commands) => self.dry_run(commands).await,
            Question::Fsck => self.answer_fsck().await,
            Question::Moves {
                empty,
                even,
                copies,
            } => {
                self.show(|scene| match scene.moves(&empty, even, copies.clone()) {
                    Ok(moves) => Answer::Moves(moves),
                    Err(refusal) => Answer::Refused(refusal),
                })
                .await
            }
            Question::Plan(new) => self.placed(new, |scene, new| scene.plan(new)).await,
            Question::Room(new) => self.placed(new, |scene, new| scene.room(new)).await,
            Question::Servers(of) => self.list(&of, |s, name, page| s.servers(name, page)).await,
            Question::Stores(of) => self.list(&of, |s, name, page| s.stores(name, page)).await,
            Question::Hosts(of) => self.list(&of, |s, name, page| s.hosts(name, page)).await,
            Question::Volumes(of) => self.list(&of, |s, name, page| s.volumes(name, page)).await,
            Question::Snapshots(of) => {
                self.list(&of, |s, name, page| s.snapshots(name, page))
                    .await
            }
            Question::Resilvers(of) => self.newer(&of.filter, resilvers).await,
        }
    }

    pub(super) fn not_leader(&self) -> Answer {
        let us = self.config.id;
        let leader = self.leader().filter(|leader| leader.id != us);
        let left_out = self.left_out.borrow();
        let heard = left_out.as_ref().and_then(|out| out.leader.clone());
        Answer::NotLeader {
            leader: heard.or(leader),
            heirs: left_out
                .as_ref()
                .map(|out| out.heirs.clone())
                .unwrap_or_default(),
        }
    }

    /// Waits until `look` has an answer, for as long as this member leads; looks again after each of the `news`.
    pub(super) async fn when(
        self: &Rc<Self>,
        fresh: bool,
        mut news: Vec<watch::Receiver<u64>>,
        look: impl Fn(&Self) -> Option<Answer>,
    ) -> Answer {
        let Some(raft) = self.raft() else {
            return self.not_leader();
        };
        if fresh && let Some(refused) = self.linearizable().await {
            return refused;
        }
        let mut role = raft.server_metrics();
        loop {
            role.mark_unchanged();
            news.iter_mut().for_each(watch::Receiver::mark_unchanged);
            if !self.is_leader() {
                return self.not_leader();
            }
            if let Some(answer) = look(self) {
                return answer;
            }
            let any = news.iter_mut().map(|of| Box::pin(of.changed()));
            let gone = tokio::select! {
                changed = role.changed() => changed.is_err(),
                (changed, ..) = select_all(any) => changed.is_err(),
            };
            if gone {
                return Answer::Unavailable("the member is stopping".into());
            }
        }
    }

    /// Changes with whatever a listing may show. Terms keep versions of two leaders apart.
    fn version(&self) -> u64 {
        let term = self.raft().map_or(0, |r| r.metrics().borrow().current_term);
        let applied = self.machine.state().applied_index;
        (term << 40) + applied + *self.reported.borrow() + 1
    }

    pub(super) fn scene<T>(&self, show: impl FnOnce(&Scene<'_>) -> T) -> T {
        let (state, health) = (self.machine.state(), self.health.borrow());
        show(&Scene {
            state: &state,
            health: &health,
            now: self.now(),
        })
    }

    /// What the state and the reports show now.
    async fn show(self: &Rc<Self>, look: impl Fn(&Scene<'_>) -> Answer) -> Answer {
        self.when(true, self.anything(), |node| Some(node.scene(&look)))
            .await
    }

    /// Whatever a listing may show.
    fn anything(&self) -> Vec<watch::Receiver<u64>> {
        vec![self.machine.applied(), self.reported.subscribe()]
    }

    /// The same, as soon as it is of another version than the asker has.
    async fn newer(
        self: &Rc<Self>,
        filter: &Filter,
        look: impl Fn(&Scene<'_>, u64) -> Answer,
    ) -> Answer {
        if filter.version != 0 && filter.name.is_empty() {
            // Who follows everything gets several changes at a time.
            tokio::time::sleep(GATHER).await;
        }
        self.when(true, self.anything(), |node| {
            let version = node.version();
            (version != filter.version).then(|| node.scene(|scene| look(scene, version)))
        })
        .await
    }

    async fn list<T>(
        self: &Rc<Self>,
        of: &Listing,
        look: impl Fn(&Scene<'_>, &str, Page<'_>) -> Option<(Vec<T>, String)>,
    ) -> Answer
    where
        Answer: From<Versioned<T>>,
    {
        let page = Page::of(of);
        let listed = |scene: &Scene<'_>, version| match look(scene, &of.filter.name, page) {
            Some((list, next)) => Versioned {
                version,
                list,
                next,
            }
            .into(),
            None => Answer::Refused(Refusal::invalid(
                format!("nothing comes behind {:?}", of.after),
                "ask for what an answer has named as next",
            )),
        };
        self.newer(&of.filter, listed).await
    }

    /// On another thread: it looks at everything.
    async fn answer_fsck(self: &Rc<Self>) -> Answer {
        if let Some(refused) = self.linearizable().await {
            return refused;
        }
        let state = self.machine.state().clone();
        let found = tokio::task::spawn_blocking(move || fsck(&state)).await;
        match found {
            Ok(found) => Answer::Fsck(found.into_iter().map(|f| f.sentence).collect()),
            Err(why) => Answer::Unavailable(why.to_string()),
        }
    }

    /// What there is a place for, as stores are now.
    async fn placed<T>(
        self: &Rc<Self>,
        new: NewVolume,
        look: impl Fn(&Scene<'_>, &NewVolume) -> Result<T, Refusal>,
    ) -> Answer
    where
        Answer: From<T>,
    {
        self.show(|scene| {
            let avoid = scene.avoid();
            let found = look(
                scene,
                &NewVolume {
                    avoid,
                    ..new.clone()
                },
            );
            found.map_or_else(Answer::Refused, Answer::from)
        })
        .await
    }

    async fn watch_slices(self: &Rc<Self>, server: ServerId, after: u64, known: u64) -> Answer {
        if after == 0
            && let Some(refused) = self.linearizable().await
        {
            return refused;
        }
        if !self.machine.state().servers.contains_key(&server) {
            return Answer::Refused(Refusal::not_found("server", server));
        }
        let bells = self.machine.bells();
        let (own, admissions) = (bells.of(Reporter::Server(server)), &bells.admissions);
        let rung = || Rung {
            own: *own.borrow(),
            admissions: *admissions.borrow(),
        };
        {
            let state = self.machine.state();
            let mut lists = self.lists.borrow_mut();
            lists.has_slices(&state, server, known, rung());
        }
        let news = vec![own.subscribe(), admissions.subscribe()];
        self.when(false, news, |node| {
            let state = node.machine.state();
            let Some(found) = state.servers.get(&server) else {
                return Some(Answer::Refused(Refusal::not_found("server", server)));
            };
            (found.desired_index > after).then(|| {
                let mut lists = node.lists.borrow_mut();
                Answer::Slices(lists.slices(&state, server, known, rung()))
            })
        })
        .await
    }

    async fn watch_attachments(self: &Rc<Self>, host: HostId, after: u64, known: u64) -> Answer {
        if after == 0
            && let Some(refused) = self.linearizable().await
        {
            return refused;
        }
        if !self.machine.state().hosts.contains_key(&host) {
            return Answer::Refused(Refusal::not_found("host", host));
        }
        let own = self.machine.bells().of(Reporter::Host(host));
        {
            let state = self.machine.state();
            let mut lists = self.lists.borrow_mut();
            lists.has_attachments(&state, host, known);
        }
        self.when(false, vec![own.subscribe()], |node| {
            let state = node.machine.state();
            let Some(found) = state.hosts.get(&host) else {
                return Some(Answer::Refused(Refusal::not_found("host", host)));
            };
            (found.desired_index > after).then(|| {
                let mut lists = node.lists.borrow_mut();
                Answer::Attachments(lists.attachments(&state, host, known))
            })
        })
        .await
    }

    fn cluster_view(&self, scene: &Scene<'_>) -> Answer {
        let Some(cluster) = &scene.state.cluster else {
            return Answer::Unavailable("the cluster has no identity yet".into());
        };
        Answer::Cluster(ClusterView {
            uuid: cluster.uuid,
            name: cluster.name.clone(),
            lineage: cluster.lineage,
            level: cluster.level,
            leader: self.leader().unwrap_or_default(),
            applied_index: scene.state.applied_index,
            members: self.status().members,
            space: scene.state.space_limits(),
        })
    }

    fn events(&self, after: u64, wait: bool) -> Option<Answer> {
        let state = self.machine.state();
        let newer: Vec<_> = state
            .events
            .iter()
            .filter(|e| e.index > after)
            .cloned()
            .collect();
        (!newer.is_empty() || !wait).then_some(Answer::Events(newer))
    }

    /// Refuses what only the leader's memory speaks against, and adds what only that knows.
    fn may_carry_out(
        self: &Rc<Self>,
        client: ClientId,
        command: &mut Command,
    ) -> Result<(), Refusal> {
        if let Some(of) = self.registers(command) {
            self.admit(of, client)?;
        }
        if let Command::RegisterStore(new) = command {
            let refused = self.scene(|scene| scene.may_register(new));
            if let Err((store, refusal)) = refused {
                let mut health = self.health.borrow_mut();
                let news = health.on_copy(self.now(), store, new.server);
                drop(health);
                self.tell(news.into_iter().collect());
                return Err(refusal);
            }
        }
        if let Command::ReportSetBack { store } = command {
            let now = self.now();
            self.health.borrow_mut().on_set_back(now, *store);
            self.scene(|scene| scene.may_disown(*store))?;
        }
        if let Command::Maintain {
            volume, without, ..
        } = command
        {
            *without = self.scene(|scene| {
                scene.may_maintain(*volume)?;
                Ok(scene.replaced())
            })?;
        }
        if let Command::DeleteSnapshot { volume, generation } = *command
            && let Some(later) = self.scene(|scene| scene.deletion_later(volume, generation))
        {
            *command = later;
        }
        if let Command::PauseServer { silent, .. } = command {
            *silent = self.scene(|scene| scene.unheard_of());
        }
        if let Command::ChangeVolume {
            volume,
            change: VolumeChange::Release { host, force: true },
        } = command
        {
            self.scene(|scene| scene.may_take(*volume, *host))?;
        }
        Ok(())
    }

    async fn carry_out(
        self: &Rc<Self>,
        client: ClientId,
        sequence: u64,
        mut command: Command,
    ) -> Answer {
        let fill = self.log_fill_percent();
        if fill >= LOG_FILL_PERCENT_MAX {
            return Answer::Refused(Refusal::new(
                RefusalCode::Limit,
                format!("the log's map is {fill} % full"),
                "raise log_map_mib in metad.toml on every member, one after the other",
            ));
        }
        if self.machine.state().cluster.is_none() {
            // The leader is about to see to it: the client tries again instead of giving up.
            return Answer::Unavailable("the cluster has no identity yet".into());
        }
        let Ok(_permit) = self.proposals.try_acquire() else {
            return Answer::Unavailable("too many commands at once".into());
        };
        if let Err(refusal) = self.may_carry_out(client, &mut command) {
            return Answer::Refused(refusal);
        }
        if let Err(refusal) = self.may_raise(&command).await {
            return Answer::Refused(refusal);
        }
        if let Err(refusal) = self.may_set_member(&mut command).await {
            return Answer::Refused(refusal);
        }
        let of_member = matches!(command, Command::SetMember { .. });
        let level = match self.level_for(&command).await {
            Ok(level) => level,
            Err(answer) => return answer,
        };
        if let Command::CreateVolume(NewVolume { avoid, .. })
        | Command::RestoreVolume {
            new: NewVolume { avoid, .. },
            ..
        } = &mut command
        {
            *avoid = self.scene(|scene| scene.avoid());
        } else if let Command::CreateClone { avoid, .. } = &mut command
            && level >= Level(12)
        {
            *avoid = self.scene(|scene| scene.silent().collect());
        }
        let envelope = Envelope {
            level,
            client,
            sequence,
            at_unix_ms: unix_ms(),
            command,
        };
        let bytes = record::encode(level, &envelope).map_or(usize::MAX, |e| e.len());
        if bytes > COMMAND_BYTES_MAX {
            return Answer::Refused(Refusal::new(
                RefusalCode::Limit,
                format!("a command of {bytes} bytes"),
                format!("commands have at most {COMMAND_BYTES_MAX} bytes"),
            ));
        }
        let Some(raft) = self.raft() else {
            return self.not_leader();
        };
        match self.commit(raft, envelope, bytes).await {
            Ok((index, reply)) => {
                if of_member {
                    self.member_wanted.notify_one();
                }
                Answer::Command { index, reply }
            }
            Err(Unproposed::NotLeader) => self.not_leader(),
            Err(Unproposed::Unavailable(why)) => Answer::Unavailable(why),
        }
    }

    /// The level that a command is written at, if members at the cluster's level can read it.
    async fn level_for(self: &Rc<Self>, command: &Command) -> Result<Level, Answer> {
        if let Command::SetLevel { level, .. } = command
            && *level > self.level()
        {
            return Ok(*level);
        }
        if !command.is_known_at(self.level()) {
            // The newest raise may not have been applied here yet.
            if let Some(refused) = self.linearizable().await {
                return Err(refused);
            }
            if !command.is_known_at(self.level()) {
                let refusal = Refusal::needs_level(command.required_level(), self.level());
                return Err(Answer::Refused(refusal));
            }
        }
        Ok(self.level())
    }

    async fn answer_upgrade(self: &Rc<Self>) -> Answer {
        match self.linearizable().await {
            Some(refused) => refused,
            None => Answer::Upgrade(self.upgrade_view().await),
        }
    }

    /// The daemon that is registered by a command, if it is known already.
    fn registers(&self, command: &Command) -> Option<Reporter> {
        let state = self.machine.state();
        if let Command::RegisterHost(new) = command {
            let mut hosts = state.hosts.iter();
            return hosts.find_map(|(id, h)| (h.uuid == new.uuid).then_some(Reporter::Host(*id)));
        }
        let Command::RegisterServer(new) = command else {
            return None;
        };
        let mut servers = state.servers.iter();
        servers.find_map(|(id, s)| (s.uuid == new.uuid).then_some(Reporter::Server(*id)))
    }

    /// Refuses a process as long as another one with the same identity is alive.
    fn admit(self: &Rc<Self>, of: Reporter, client: ClientId) -> Result<(), Refusal> {
        let admitted = self.health.borrow_mut().admit(self.now(), of, client);
        let Err((silent_ms, news)) = admitted else {
            return Ok(());
        };
        self.tell(news.into_iter().collect());
        let (_, who) = self.name_of(of);
        Err(Refusal::new(
            RefusalCode::StillUsed,
            format!("{who} is alive as another process, which was heard {silent_ms} ms ago"),
            "if one of the two machines is a copy of the other, stop the daemon on the copy, empty its data_dir and \
             give it a name of its own; if that one has just ended, wait",
        ))
    }

    fn take_report(
        self: &Rc<Self>,
        (connection, program): (u64, &Rc<Program>),
        report: Report,
    ) -> Answer {
        if let Err(why) = Health::check(&report) {
            return Answer::Refused(Refusal::invalid(why, "report less at a time"));
        }
        if let Some(client) = report.client
            && let Err(refusal) = self.admit(report.from, client)
        {
            return Answer::Refused(refusal);
        }
        let news = report.contents.is_some();
        let now = self.now();
        let (known, transitions) = {
            let mut health = self.health.borrow_mut();
            health.on_program(report.from, program);
            health.on_report(now, connection, report)
        };
        if news {
            self.bump_reported();
        }
        // Who is heard of again and again moves no deadline forward.
        let overdue_at = self.health.borrow().deadline_of_news(now);
        if self.awaited.get().is_none_or(|at| overdue_at < at) {
            self.deadline_moved.notify_one();
        }
        self.tell(transitions);
        Answer::Reported(known)
    }
}
