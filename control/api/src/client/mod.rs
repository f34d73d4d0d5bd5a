//! The metad client that the daemons and `ubsctl` use.
//!
//! A [`MetadClient`] keeps one connection, to the leader once it knows it. It follows redirects, fails over to the
//! other members, and retries a command with the same sequence number so that it is applied only once. It uses `Rc`
//! throughout and runs on a tokio `LocalSet`.

mod error;
mod report;
mod resilvers;
mod schedules;
mod typed;
mod watch;

pub use error::MetadError;
pub use report::ReportHandle;
pub use resilvers::ResilverLog;
pub use shardmap::grant::{IsrAnswer, MembershipRequest};
pub use typed::Outcome;

use crate::link::Link;
use crate::{Answer, MemberStatus, Question};
use control_state::{ClientId, Command, Refusal, Reply, Sequence, limits};
use shardmap::level::Level;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Notify, Semaphore};
use ubs_capnp::wire::Wire as _;
use uuid::Uuid;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientConfig {
    /// The `host:port` of each member, in any order. One running member is enough.
    pub members: Vec<String>,
    /// Name and version of the program, for metad's log.
    pub program: String,
    pub connect_timeout_ms: u64,
    /// The timeout for one answer from a connected member. Watches have no timeout.
    pub answer_timeout_ms: u64,
    /// The timeout for a request over all attempts. When it expires, the error is [`MetadError::Unreachable`].
    pub deadline_ms: u64,
    /// The timeout for reaching any member for the first time, for every kind of request. If it is `None`, only the
    /// request's own timeout applies.
    pub reach_ms: Option<u64>,
    /// The interval between a reporter's heartbeats.
    pub heartbeat_ms: u64,
    /// The newest level that the program supports. Only tests set it to something other than this release's level.
    pub knows: Level,
}

impl ClientConfig {
    pub fn new(members: Vec<String>, program: impl Into<String>) -> Self {
        Self {
            members,
            program: program.into(),
            connect_timeout_ms: 2_000,
            answer_timeout_ms: 5_000,
            deadline_ms: 30_000,
            reach_ms: None,
            heartbeat_ms: 5_000,
            knows: Level::NEWEST,
        }
    }
}

/// The delay after the first failed attempt, in milliseconds. It doubles with each further failure.
const BACKOFF_MS_MIN: u64 = 50;
/// The maximum delay. It is long because thousands of daemons watch, and the members need time for an election.
const BACKOFF_MS_MAX: u64 = 2_000;
/// The maximum delay for commands. It is short because IO may be waiting for a membership change.
const COMMAND_BACKOFF_MS_MAX: u64 = 500;
/// The number of leader addresses remembered in addition to the configured members, which may all have been replaced.
const HEARD_MAX: usize = 8;

/// A client of metad. Clones share the connection.
#[derive(Clone, Debug)]
pub struct MetadClient(Rc<Shared>);

#[derive(Debug)]
struct Shared {
    config: ClientConfig,
    id: ClientId,
    sequence: RefCell<Sequence>,
    /// Notified when a command has ended.
    ended: Notify,
    /// Bounds commands in flight.
    slots: Semaphore,
    connecting: Mutex<()>,
    link: RefCell<Option<Rc<Link>>>,
    /// The leader's address from the last redirect.
    leader: RefCell<Option<String>>,
    /// Addresses learned from members that are not in the configuration, the newest last.
    heard: RefCell<VecDeque<String>>,
    next_member: Cell<usize>,
    /// Members that timed out. Each is skipped once in the search for the leader.
    timed_out: RefCell<BTreeSet<String>>,
    has_reached: Cell<bool>,
    left_out: RefCell<Option<LeftOut>>,
    /// Notified when `left_out` gets a new value.
    found_left_out: Notify,
    /// Whether the last attempt failed.
    is_retrying: Cell<bool>,
    /// The last desired state that was received for each daemon.
    lists: RefCell<watch::Lists>,
    /// Notified after each new connection, so that reports are resent to a new leader at once.
    relinked: Notify,
    /// Whether the current connection has delivered an answer.
    link_has_answered: Cell<bool>,
    /// Notified when a connection brings its first answer, so that watches leave the connections before it.
    leader_found: Notify,
}

/// A member that turned out to have been removed from the cluster.
#[derive(Debug)]
struct LeftOut {
    address: String,
    /// The message for the operator, which lists the current members.
    why: String,
}

/// The sequence number of a command in flight. Dropping it ends the command.
struct Number<'a> {
    of: &'a Shared,
    number: u64,
}

impl Drop for Number<'_> {
    fn drop(&mut self) {
        self.of.sequence.borrow_mut().end(self.number);
        self.of.ended.notify_waiters();
    }
}

impl Shared {
    /// Allocates a sequence number. Waits while a new one could make metad forget its reply to an older command in
    /// flight.
    async fn number(&self) -> Number<'_> {
        loop {
            let ended = self.ended.notified();
            if let Some(number) = self.sequence.borrow_mut().begin() {
                return Number { of: self, number };
            }
            ended.await;
        }
    }
}

/// The timeouts of a request: for each attempt, and in total.
#[derive(Clone, Copy, Debug)]
struct Patience {
    attempt: Option<Duration>,
    total: Option<Duration>,
    /// The maximum delay between two attempts.
    pause_ms_max: u64,
}

/// Returns an exponential backoff with up to 25% jitter, so that the clients of a dead leader do not retry together.
fn backoff(failures: u32, ms_max: u64) -> Duration {
    let base = BACKOFF_MS_MIN.saturating_mul(1 << failures.min(10));
    let base = base.min(ms_max);
    let spread = u64::from(Uuid::new_v4().as_bytes()[0]) * (base / 4 + 1) / 256;
    Duration::from_millis(base + spread)
}

enum Attempt {
    /// The member is not the leader. Holds the leader's address, if the member knows it.
    Redirected(Option<String>),
    /// The leader has answered on a newer connection. Ask again there.
    Replaced,
    /// The connection is no longer usable, for this reason.
    Broken(String),
}

impl MetadClient {
    pub fn new(config: ClientConfig) -> Self {
        assert!(
            !config.members.is_empty(),
            "a client needs the address of a member"
        );
        Self(Rc::new(Shared {
            config,
            id: ClientId(Uuid::new_v4()),
            sequence: RefCell::default(),
            ended: Notify::new(),
            slots: Semaphore::new(limits::CLIENT_IN_FLIGHT_MAX),
            connecting: Mutex::new(()),
            link: RefCell::new(None),
            leader: RefCell::new(None),
            heard: RefCell::default(),
            next_member: Cell::new(0),
            timed_out: RefCell::default(),
            has_reached: Cell::new(false),
            left_out: RefCell::default(),
            found_left_out: Notify::new(),
            is_retrying: Cell::new(false),
            lists: RefCell::default(),
            relinked: Notify::new(),
            link_has_answered: Cell::new(false),
            leader_found: Notify::new(),
        }))
    }

    /// Returns whether the last attempt failed, and a retry is pending or in progress.
    pub fn is_retrying(&self) -> bool {
        self.0.is_retrying.get()
    }

    /// Refuses a command of level 13 or later if the cluster is not at that level yet. The client has to check
    /// this itself, because an earlier metad ignores fields that it does not know and reports success.
    pub async fn check_level(&self, command: &Command) -> Result<(), MetadError> {
        if command.is_known_at(Level(12)) {
            return Ok(());
        }
        let (required, level) = (command.required_level(), self.cluster().await?.level);
        if level < required {
            return Err(MetadError::Refused(Refusal::needs_level(required, level)));
        }
        Ok(())
    }

    /// Applies a command exactly once, across connection failures and leader changes. After
    /// [`MetadError::Unreachable`], it is unknown whether the command was applied.
    pub async fn command(&self, command: Command) -> Result<Reply, MetadError> {
        self.check_level(&command).await?;
        let _slot = self.0.slots.acquire().await.expect("never closed");
        let number = self.0.number().await;
        let question = Question::Command {
            client: self.0.id,
            sequence: number.number,
            command,
        };
        let patience = Patience {
            pause_ms_max: COMMAND_BACKOFF_MS_MAX,
            ..self.usual_patience()
        };
        let answer = self.ask_patiently(&question, patience).await?;
        let Answer::Command { reply, .. } = answer else {
            return Err(MetadError::unexpected(&question, &answer));
        };
        if let Reply::Refused(refusal) = reply {
            Err(MetadError::Refused(refusal))
        } else {
            Ok(reply)
        }
    }

    /// Sends a request to the leader, with the configured timeouts.
    pub async fn ask(&self, question: &Question) -> Result<Answer, MetadError> {
        self.ask_patiently(question, self.usual_patience()).await
    }

    fn usual_patience(&self) -> Patience {
        let config = &self.0.config;
        Patience {
            attempt: Some(Duration::from_millis(config.answer_timeout_ms)),
            total: Some(Duration::from_millis(config.deadline_ms)),
            pause_ms_max: BACKOFF_MS_MAX,
        }
    }

    /// Sends a request that is answered when something changes. It has no timeout, even while no member is reachable.
    pub async fn watch(&self, question: &Question) -> Result<Answer, MetadError> {
        self.ask_patiently(
            question,
            Patience {
                attempt: None,
                total: None,
                pause_ms_max: BACKOFF_MS_MAX,
            },
        )
        .await
    }

    async fn ask_patiently(
        &self,
        question: &Question,
        patience: Patience,
    ) -> Result<Answer, MetadError> {
        let began = Instant::now();
        let mut failures = 0u32;
        let mut redirections = 0u32;
        loop {
            let why = match self.attempt(question, patience.attempt).await {
                Ok(Answer::Refused(refusal)) => return Err(MetadError::Refused(refusal)),
                Ok(answer) => return Ok(answer),
                Err(Attempt::Redirected(Some(leader))) if redirections < 2 => {
                    redirections += 1;
                    self.remember(&leader);
                    *self.0.leader.borrow_mut() = Some(leader);
                    continue;
                }
                Err(Attempt::Replaced) => continue,
                Err(Attempt::Redirected(_)) => "the members have no leader".to_owned(),
                Err(Attempt::Broken(why)) => why,
            };
            self.0.is_retrying.set(true);
            redirections = 0;
            let mut pause = backoff(failures, patience.pause_ms_max);
            failures += 1;
            let reach = self.0.config.reach_ms.map(Duration::from_millis);
            let reach = reach.filter(|_| !self.0.has_reached.get());
            let total = patience.total.into_iter().chain(reach).min();
            let left = total.map(|total| total.saturating_sub(began.elapsed()));
            if let Some(left) = left {
                // Shorten the last delays, so that attempts continue until the deadline.
                pause = pause.min(left / 2);
            }
            if left.is_some_and(|left| left < Duration::from_millis(BACKOFF_MS_MIN)) {
                // A removed member is the most useful error to report, because it tells the operator what to fix.
                let left_out = self.left_out();
                return Err(MetadError::Unreachable {
                    members: self.0.config.members.join(", "),
                    waited_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
                    last: left_out.unwrap_or(why),
                });
            }
            tracing::debug!(why = %why, ?pause, "metad did not answer");
            tokio::time::sleep(pause).await;
        }
    }

    async fn attempt(
        &self,
        question: &Question,
        within: Option<Duration>,
    ) -> Result<Answer, Attempt> {
        let link = self.link().await?;
        let config = &self.0.config;
        let asked = ask_over(&link, question, &config.program, config.knows);
        let answer = match within {
            Some(within) => tokio::time::timeout(within, asked)
                .await
                .unwrap_or_else(|_| {
                    self.on_timeout(&link.address);
                    Err(capnp::Error::overloaded(format!("no answer in {within:?}")))
                }),
            None => tokio::select! {
                biased;
                answer = asked => answer,
                () = self.until_replaced(&link) => return Err(Attempt::Replaced),
            },
        };
        match answer {
            Ok(Answer::NotLeader {
                leader,
                current_members,
            }) => {
                self.discard(&link);
                let elsewhere = leader.map(|l| l.address).filter(|a| *a != link.address);
                if !current_members.is_empty() {
                    let current_members = current_members.into_iter().map(|m| m.address).collect();
                    let why = self.on_left_out(&link.address, current_members);
                    if elsewhere.is_none() {
                        return Err(Attempt::Broken(why));
                    }
                } else if elsewhere.is_some() {
                    self.on_taking_part(&link.address);
                }
                Err(Attempt::Redirected(elsewhere))
            }
            Ok(Answer::Unavailable(why)) => {
                self.discard(&link);
                Err(Attempt::Broken(format!("{}: {why}", link.address)))
            }
            Ok(answer) => {
                self.0.is_retrying.set(false);
                if self.is_current(&link) && !self.0.link_has_answered.replace(true) {
                    self.0.leader_found.notify_waiters();
                }
                self.on_taking_part(&link.address);
                Ok(answer)
            }
            Err(e) => {
                self.discard(&link);
                Err(Attempt::Broken(format!("{}: {}", link.address, e.extra)))
            }
        }
    }

    /// Waits until the leader has answered on another connection. A watch has no timeout, so without this it would stay
    /// with a member that hangs or is cut off, although the daemon's reports have found the new leader.
    async fn until_replaced(&self, link: &Rc<Link>) {
        loop {
            self.0.leader_found.notified().await;
            if !self.is_current(link) {
                return;
            }
        }
    }

    fn is_current(&self, link: &Rc<Link>) -> bool {
        let current = self.0.link.borrow();
        current.as_ref().is_some_and(|c| Rc::ptr_eq(c, link))
    }

    fn on_timeout(&self, address: &str) {
        let is_known = |known: &String| known == address;
        let heard = self.0.heard.borrow();
        if self.0.config.members.iter().chain(&*heard).any(is_known) {
            self.0.timed_out.borrow_mut().insert(address.to_owned());
        }
    }

    /// Returns the current connection, or opens one: to the leader if it is known, and otherwise to the next member.
    async fn link(&self) -> Result<Rc<Link>, Attempt> {
        let _one_at_a_time = self.0.connecting.lock().await;
        if let Some(link) = self.0.link.borrow().as_ref().filter(|l| l.is_open()) {
            return Ok(Rc::clone(link));
        }
        let said = self.0.leader.borrow_mut().take();
        let is_searching = said.is_none() && self.is_retrying() && self.0.config.members.len() > 1;
        let address = said.unwrap_or_else(|| self.next_member());
        match self.connect(&address, is_searching).await {
            Ok(link) => {
                self.0.has_reached.set(true);
                let link = Rc::new(link);
                *self.0.link.borrow_mut() = Some(Rc::clone(&link));
                self.0.link_has_answered.set(false);
                self.0.timed_out.borrow_mut().remove(&address);
                self.0.relinked.notify_waiters();
                Ok(link)
            }
            Err(e) => {
                if e.kind() == io::ErrorKind::TimedOut {
                    self.on_timeout(&address);
                }
                Err(Attempt::Broken(format!("{address}: {e}")))
            }
        }
    }

    /// Connects to a member. During a search for the leader, the member must also answer within the connect timeout.
    /// The kernel accepts the connections of a process that hangs, and each such member would otherwise cost a whole
    /// answer timeout.
    async fn connect(&self, address: &str, is_searching: bool) -> io::Result<Link> {
        let config = &self.0.config;
        let within = Duration::from_millis(config.connect_timeout_ms);
        let link = Link::connect(address, within).await?;
        if is_searching {
            self.0.has_reached.set(true);
            let status = ask_over(
                &link,
                &Question::MemberStatus,
                &config.program,
                config.knows,
            );
            // Any other error is reported by the request that follows.
            if tokio::time::timeout(within, status).await.is_err() {
                let why = format!("no answer in {within:?}");
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            }
        }
        Ok(link)
    }

    /// Records that a member was removed from the cluster, and remembers the current members that it named. Returns the
    /// message for the operator.
    fn on_left_out(&self, address: &str, current_members: Vec<String>) -> String {
        let why = format!(
            "metad at {address} is no longer a member of the cluster; the current members are at {}",
            current_members.join(", ")
        );
        // A removed member does not count as having reached the cluster.
        self.0.has_reached.set(false);
        current_members.iter().for_each(|heir| self.remember(heir));
        if self.left_out().as_ref() != Some(&why) {
            tracing::warn!("{why}; correct the addresses of metad in the configuration");
            *self.0.left_out.borrow_mut() = Some(LeftOut {
                address: address.to_owned(),
                why: why.clone(),
            });
            self.0.found_left_out.notify_one();
        }
        why
    }

    /// Clears the record of a removed member that has been admitted again.
    fn on_taking_part(&self, address: &str) {
        let mut left_out = self.0.left_out.borrow_mut();
        left_out.take_if(|left_out| left_out.address == address);
    }

    fn left_out(&self) -> Option<String> {
        let left_out = self.0.left_out.borrow();
        left_out.as_ref().map(|left_out| left_out.why.clone())
    }

    /// Waits until a configured member turns out to have been removed, and returns a message with the current
    /// addresses.
    pub async fn outdated(&self) -> String {
        loop {
            if let Some(why) = self.left_out() {
                return why;
            }
            self.0.found_left_out.notified().await;
        }
    }

    /// Returns the member to try when the leader is unknown. The loop ends because each skip removes an entry from the
    /// set.
    fn next_member(&self) -> String {
        loop {
            let member = self.next_in_rotation();
            if !self.0.timed_out.borrow_mut().remove(&member) {
                return member;
            }
        }
    }

    /// Cycles through the configured members, and then through earlier leaders.
    fn next_in_rotation(&self) -> String {
        let (named, heard) = (&self.0.config.members, self.0.heard.borrow());
        let next = self.0.next_member.get();
        self.0.next_member.set(next.wrapping_add(1));
        let next = next % (named.len() + heard.len());
        let heard = next.checked_sub(named.len()).map(|i| &heard[i]);
        heard.unwrap_or_else(|| &named[next]).clone()
    }

    fn remember(&self, leader: &String) {
        let mut heard = self.0.heard.borrow_mut();
        if self.0.config.members.contains(leader) || heard.contains(leader) {
            return;
        }
        heard.push_back(leader.clone());
        if heard.len() > HEARD_MAX {
            heard.pop_front();
        }
    }

    fn discard(&self, link: &Rc<Link>) {
        if self.is_current(link) {
            *self.0.link.borrow_mut() = None;
        }
    }

    /// Queries the status of all members concurrently: first the configured ones, and then any others that those name.
    pub async fn member_statuses(&self) -> Vec<(String, Result<MemberStatus, MetadError>)> {
        let mut asked = self.ask_members(&self.0.config.members).await;
        let known: BTreeSet<u64> = asked
            .iter()
            .flat_map(|(_, s)| s)
            .map(|s| s.facts.id)
            .collect();
        let told = asked.iter().flat_map(|(_, s)| s).flat_map(|s| &s.members);
        let others: BTreeMap<u64, String> = told
            .filter(|m| !known.contains(&m.id) && !self.0.config.members.contains(&m.address))
            .map(|m| (m.id, m.address.clone()))
            .collect();
        let others: Vec<String> = others.into_values().collect();
        asked.extend(self.ask_members(&others).await);
        asked
    }

    async fn ask_members(
        &self,
        addresses: &[String],
    ) -> Vec<(String, Result<MemberStatus, MetadError>)> {
        let asked = addresses
            .iter()
            .map(|address| async move { (address.clone(), self.member_status(address).await) });
        futures::future::join_all(asked).await
    }

    async fn member_status(&self, address: &str) -> Result<MemberStatus, MetadError> {
        let config = &self.0.config;
        let unreachable = |last: String| MetadError::Unreachable {
            members: address.to_owned(),
            waited_ms: config.connect_timeout_ms,
            last,
        };
        let within = Duration::from_millis(config.connect_timeout_ms);
        let link = Link::connect(address, within)
            .await
            .map_err(|e| unreachable(e.to_string()))?;
        let asked = ask_over(
            &link,
            &Question::MemberStatus,
            &config.program,
            config.knows,
        );
        match tokio::time::timeout(within, asked).await {
            Ok(Ok(Answer::MemberStatus(status))) => Ok(status),
            Ok(Ok(other)) => Err(MetadError::unexpected(&Question::MemberStatus, &other)),
            Ok(Err(e)) => Err(unreachable(e.extra)),
            Err(_) => Err(unreachable(format!("no answer in {within:?}"))),
        }
    }
}

/// Sends a request to one member, as a program that supports levels up to `knows`.
pub async fn ask_over(
    link: &Link,
    question: &Question,
    program: &str,
    knows: Level,
) -> Result<Answer, capnp::Error> {
    let mut enter = link.entrance().metad_request();
    enter.get().set_protocol(ubs_capnp::PROTOCOL);
    enter.get().set_program(program);
    enter.get().set_knows(knows.0);
    // Pipelined: both calls travel together.
    let metad = enter.send().pipeline.get_metad();
    let mut request = metad.ask_request();
    request.get().set_question(question.put())?;
    let response = request.send().promise.await?;
    Answer::get(response.get()?.get_answer())
}

#[cfg(test)]
mod test;
