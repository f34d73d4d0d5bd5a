//! Serves client requests. Commands go through the Raft log, listings are read from the state, and watches are answered
//! when the state changes.

use super::audit::Origin;
use super::node::Node;
use super::proposals::CommitError;
use super::security::Failure;
use super::watches::Watch;
use super::{COMMAND_BYTES_MAX, LOG_FILL_PERCENT_MAX};
use crate::raft::record;
use control_api::wall_clock::unix_ms;
use control_api::{
    Answer, ClusterView, Filter, Listing, Question, Report, Resilvers, SchedulesView, Versioned,
};
use control_leader::{Connection, HistoryCheck, LeaderView, Page, Program, access, upgrade};
use control_state::desired_state::policy_of_host;
use control_state::{ClientId, Command, Envelope, NewVolume, Refusal, RefusalCode, fsck};
use futures::future::select_all;
use shardmap::level::Level;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;

/// A watch of a whole listing waits this long, so that several changes are sent together.
const COALESCE_DELAY: Duration = Duration::from_millis(100);

fn resilvers(view: &LeaderView<'_>, version: u64) -> Answer {
    Answer::Resilvers(Resilvers {
        version,
        running: view.running_resilvers(),
        history: view.ended_resilvers(),
    })
}

fn schedules(view: &LeaderView<'_>) -> Answer {
    let now_unix_ms = unix_ms();
    Answer::Schedules(SchedulesView {
        level: view.state.level(),
        now_unix_ms,
        list: view.state.schedules().cloned().collect(),
        restored_unix_ms: view.state.restored_unix_ms(),
        holds_after_restore: view.state.holds_after_restore(),
        daemon_clocks: view.differing_clocks(now_unix_ms),
        no_scheduler_s: view.no_scheduler_s(),
    })
}

fn answer_of(result: Result<impl Into<Answer>, Failure>) -> Answer {
    result.map_or_else(Answer::from, Into::into)
}

impl Node {
    /// Answers one request that has passed `authorize`.
    #[expect(clippy::too_many_lines, reason = "one arm for each question")]
    pub(super) async fn dispatch(self: &Rc<Self>, origin: &Origin, question: Question) -> Answer {
        let caller = origin.caller;
        let watch = |after, known| Watch {
            caller,
            after,
            known,
        };
        match question {
            Question::MemberStatus => {
                self.refresh_if_relaxed();
                Answer::MemberStatus(self.status())
            }
            Question::Command {
                client,
                sequence,
                command,
            } => self.answer_command(origin, client, sequence, command).await,
            Question::Commands(commands) => self.answer_batch(origin, commands).await,
            Question::Report(report) => match self.recover_revocations(caller, &report).await {
                Ok(()) => self.handle_report(origin, report).await,
                Err(failure) => failure.into(),
            },
            Question::Upgrade => self.answer_upgrade().await,
            Question::Members => self.answer_members().await,
            Question::HandOver { from, to } => self.answer_transfer(from, to).await,
            Question::Events { after, wait } => {
                let channels = vec![self.machine.applied()];
                self.wait_for_answer(true, channels, |node| node.events(after, wait))
                    .await
            }
            Question::WatchSlices {
                server,
                after,
                known,
            } => self.watch_slices(server, watch(after, known)).await,
            Question::WatchAttachments { host, after, known } => {
                self.watch_attachments(host, watch(after, known)).await
            }
            Question::Cluster => self.answer_from_view(|view| self.cluster_view(view)).await,
            Question::Schedules => {
                self.with_policy(|leader, _, now| leader.on_schedules_read(now, &origin.program));
                self.answer_from_view(schedules).await
            }
            Question::Health => {
                self.answer_from_view(|view| view.health_summary(unix_ms()).into())
                    .await
            }
            Question::DryRun(commands) => self.dry_run(commands).await,
            Question::Leftovers(of) => {
                self.answer_from_view(|view| view.leftovers(of).into())
                    .await
            }
            Question::Fsck => self.answer_fsck().await,
            Question::Moves {
                empty,
                even,
                copies,
                pool,
            } => {
                self.answer_from_view(|view| {
                    let moves = view.moves_in_pool(&empty, even, copies.clone(), pool.clone());
                    moves.map_or_else(Answer::Refused, Answer::Moves)
                })
                .await
            }
            Question::Plan(new) => self.answer_placement(new, |view, new| view.plan(new)).await,
            Question::Room(new) => {
                self.answer_placement(new, |view, new| view.largest_volume_bytes(new))
                    .await
            }
            Question::Servers(of) => self.list(&of, |s, name, page| s.servers(name, page)).await,
            Question::Stores(of) => self.list(&of, |s, name, page| s.stores(name, page)).await,
            Question::Hosts(of) => self.list(&of, |s, name, page| s.hosts(name, page)).await,
            Question::Volumes(of) => self.list(&of, |s, name, page| s.volumes(name, page)).await,
            Question::Snapshots(of) => {
                self.list(&of, |s, name, page| s.snapshots(name, page))
                    .await
            }
            Question::Resilvers(of) => self.answer_when_changed(&of.filter, resilvers).await,
            Question::Security => self.answer_security().await,
            Question::Token(new) => answer_of(self.create_token(new)),
            Question::Join {
                token,
                name,
                public_key,
            } => answer_of(self.join(&token, name, public_key).await),
            Question::JoinMember {
                token,
                member,
                client,
            } => answer_of(self.join_member(&token, member, client)),
            Question::Certificate { uuid, public_key } => {
                answer_of(self.certify(caller, uuid, public_key).await)
            }
            Question::WatchKeys(known) => self.watch_keys(&known).await,
            Question::Rekey => answer_of(self.rekey().await),
            Question::DataPathPolicy => {
                self.answer_from_view(|view| policy_of_host(view.state).into())
                    .await
            }
            Question::HostSecrets(host) => answer_of(self.host_secrets(host)),
            Question::Buckets => {
                self.answer_from_view(|view| super::buckets::view(view.state).into())
                    .await
            }
            Question::BucketSecrets { names, after } => {
                self.answer_bucket_secrets(caller, names, after).await
            }
            Question::SetBucket(new) => answer_of(self.set_bucket(new).await),
        }
    }

    /// Returns the answer for a question that this member cannot serve as the leader, or `None` if it can.
    pub(super) fn reject(&self, program: &Program, question: &Question) -> Option<Answer> {
        if !self.is_leader() {
            return Some(self.not_leader());
        }
        if let Some(reason) = self.lost_history() {
            // Daemons retry after this answer, as they do without a quorum. A refusal would end them.
            return Some(Answer::Unavailable(reason));
        }
        let checked = upgrade::check_program(self.level(), program, question);
        checked.err().map(Answer::Refused)
    }

    pub(super) fn not_leader(&self) -> Answer {
        let us = self.config.id;
        let leader = self.leader().filter(|leader| leader.id != us);
        let removal = self.removal.borrow();
        let learned = removal.as_ref().and_then(|out| out.leader.clone());
        Answer::NotLeader {
            leader: learned.or(leader),
            current_members: removal
                .as_ref()
                .map(|out| out.current_members.clone())
                .unwrap_or_default(),
        }
    }

    /// Waits until `respond` returns an answer, and calls it again whenever a channel in `channels` changes. Stops
    /// waiting if this member loses leadership. With `fresh`, it first makes the read linearizable.
    pub(super) async fn wait_for_answer(
        self: &Rc<Self>,
        fresh: bool,
        mut channels: Vec<watch::Receiver<u64>>,
        respond: impl Fn(&Self) -> Option<Answer>,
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
            channels
                .iter_mut()
                .for_each(watch::Receiver::mark_unchanged);
            if !self.is_leader() {
                return self.not_leader();
            }
            if let Some(answer) = respond(self) {
                return answer;
            }
            let any = channels.iter_mut().map(|of| Box::pin(of.changed()));
            let gone = tokio::select! {
                changed = role.changed() => changed.is_err(),
                (changed, ..) = select_all(any) => changed.is_err(),
            };
            if gone {
                return Answer::Unavailable("the member is stopping".into());
            }
        }
    }

    /// Returns a version that changes whenever a listing may have changed. It includes the term, so that the versions
    /// of two leaders differ.
    fn version(&self) -> u64 {
        let term = self.raft().map_or(0, |r| r.metrics().borrow().current_term);
        let applied = self.machine.state().applied_index;
        (term << 40) + applied + *self.reported.borrow() + 1
    }

    /// Answers from the current state and reports.
    async fn answer_from_view(
        self: &Rc<Self>,
        respond: impl Fn(&LeaderView<'_>) -> Answer,
    ) -> Answer {
        self.wait_for_answer(true, self.change_channels(), |node| {
            Some(node.with_view(&respond))
        })
        .await
    }

    /// Returns the channels that signal any change that a listing may show.
    fn change_channels(&self) -> Vec<watch::Receiver<u64>> {
        vec![self.machine.applied(), self.reported.subscribe()]
    }

    /// Like `answer_from_view`, but waits until the version differs from the one that the client has.
    async fn answer_when_changed(
        self: &Rc<Self>,
        filter: &Filter,
        respond: impl Fn(&LeaderView<'_>, u64) -> Answer,
    ) -> Answer {
        if filter.version != 0 && filter.name.is_empty() {
            // A client that watches a whole listing gets several changes at once.
            tokio::time::sleep(COALESCE_DELAY).await;
        }
        self.wait_for_answer(true, self.change_channels(), |node| {
            let version = node.version();
            (version != filter.version).then(|| node.with_view(|view| respond(view, version)))
        })
        .await
    }

    async fn list<T>(
        self: &Rc<Self>,
        of: &Listing,
        respond: impl Fn(&LeaderView<'_>, &str, Page<'_>) -> Option<(Vec<T>, String)>,
    ) -> Answer
    where
        Answer: From<Versioned<T>>,
    {
        let page = Page::of(of);
        let listed = |view: &LeaderView<'_>, version| match respond(view, &of.filter.name, page) {
            Some((list, next)) => Versioned {
                version,
                list,
                next,
            }
            .into(),
            None => Answer::Refused(Refusal::invalid(
                format!("{:?} is not a valid page cursor", of.after),
                "use the `next` cursor of the previous page",
            )),
        };
        self.answer_when_changed(&of.filter, listed).await
    }

    /// Runs `fsck` on another thread, because it scans the whole state.
    async fn answer_fsck(self: &Rc<Self>) -> Answer {
        if let Some(refused) = self.linearizable().await {
            return refused;
        }
        let state = self.machine.state().clone();
        let found = tokio::task::spawn_blocking(move || fsck(&state)).await;
        match found {
            Ok(found) => Answer::Fsck(found.into_iter().map(|f| f.sentence).collect()),
            Err(reason) => Answer::Unavailable(reason.to_string()),
        }
    }

    /// Answers a placement query, avoiding the stores that cannot take new slices now.
    async fn answer_placement<T>(
        self: &Rc<Self>,
        new: NewVolume,
        respond: impl Fn(&LeaderView<'_>, &NewVolume) -> Result<T, Refusal>,
    ) -> Answer
    where
        Answer: From<T>,
    {
        self.answer_from_view(|view| {
            let found = respond(view, &view.with_store_health(&new));
            found.map_or_else(Answer::Refused, Answer::from)
        })
        .await
    }

    /// Why this member does not serve, if a daemon has shown that metad was reverted to an old copy.
    pub(super) fn lost_history(&self) -> Option<String> {
        self.history_check.borrow().loss().map(str::to_owned)
    }

    fn cluster_view(&self, view: &LeaderView<'_>) -> Answer {
        let Some(cluster) = &view.state.cluster else {
            return Answer::Unavailable("the cluster is not initialized yet".into());
        };
        Answer::Cluster(ClusterView {
            uuid: cluster.uuid,
            name: cluster.name.clone(),
            lineage: cluster.lineage,
            level: cluster.level,
            leader: self.leader().unwrap_or_default(),
            applied_index: view.state.applied_index,
            members: self.status().members,
            space: view.state.space_limits(),
            restored_unix_ms: view.state.restored_unix_ms(),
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

    async fn answer_command(
        self: &Rc<Self>,
        origin: &Origin,
        client: ClientId,
        sequence: u64,
        command: Command,
    ) -> Answer {
        if let Err(failure) = self.prepare_command(origin.caller, &command).await {
            return failure.into();
        }
        let mut answer = self.execute_command(client, sequence, command).await;
        self.sign_grant(origin.caller, &mut answer);
        answer
    }

    pub(super) async fn execute_command(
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
            // The leader is about to initialize the cluster. This answer makes the client retry instead of failing.
            return Answer::Unavailable("the cluster is not initialized yet".into());
        }
        let Ok(_permit) = self.proposals.try_acquire() else {
            return Answer::Unavailable("too many commands at once".into());
        };
        let admitted =
            self.with_policy(|leader, state, now| leader.admit(state, now, client, &mut command));
        if let Err(refusal) = admitted {
            return Answer::Refused(refusal);
        }
        if let Err(refusal) = self.check_level_raise(&command).await {
            return Answer::Refused(refusal);
        }
        if let Err(refusal) = self.check_set_member(&mut command).await {
            return Answer::Refused(refusal);
        }
        let of_member = matches!(command, Command::SetMember { .. });
        let level = match self.level_for(&command).await {
            Ok(level) => level,
            Err(answer) => return answer,
        };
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
            Err(CommitError::NotLeader) => self.not_leader(),
            Err(CommitError::Unavailable(reason)) => Answer::Unavailable(reason),
        }
    }

    /// Returns the level at which to encode a command. Refuses a command that the cluster's level does not support.
    #[expect(
        clippy::result_large_err,
        reason = "the caller returns the answer by value"
    )]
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

    async fn handle_report(self: &Rc<Self>, origin: &Origin, mut report: Report) -> Answer {
        access::drop_foreign_stores(origin.caller, &self.machine.state(), &mut report);
        let is_ahead = HistoryCheck::is_report_ahead(&self.machine.state(), &report);
        if is_ahead {
            if let Some(refused) = self.linearizable().await {
                return refused;
            }
            self.history_check
                .borrow_mut()
                .on_report(&self.machine.state(), &report);
            if let Some(reason) = self.lost_history() {
                tracing::error!("{reason}");
                return Answer::Unavailable(reason);
            }
        }
        let (id, program) = (origin.connection, &origin.program);
        let connection = Connection { id, program };
        let (is_new, recorded) = self.with_policy(|leader, state, now| {
            let is_new = leader.changes_listings(&report);
            (is_new, leader.on_report(state, now, connection, report))
        });
        match recorded {
            Ok(is_known) => {
                if is_new {
                    self.bump_reported();
                }
                Answer::Reported(is_known)
            }
            Err(refusal) => Answer::Refused(refusal),
        }
    }
}
