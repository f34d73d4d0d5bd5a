//! What daemons and `ubsctl` use to talk to metad.
//!
//! A [`MetadClient`] keeps one connection, to the leader once it knows it; it follows
//! redirections, tries the other members when one is gone, and repeats a command under its number
//! so that it is carried out once. Everything is `Rc` and runs on a tokio `LocalSet`.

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
    /// `host:port` of the members, in any order; one that is up is enough.
    pub members: Vec<String>,
    /// Name and version of the program, for metad's log.
    pub program: String,
    pub connect_timeout_ms: u64,
    /// Longest wait for one answer of a connected member (watches have none).
    pub answer_timeout_ms: u64,
    /// Longest wait for an answer over all attempts; after it the error is
    /// [`MetadError::Unreachable`].
    pub deadline_ms: u64,
    /// Longest wait until some member is reached for the first time, whatever is asked; `None`: as long as for
    /// the answer.
    pub reach_ms: Option<u64>,
    /// Between two heartbeats of a reporter.
    pub heartbeat_ms: u64,
    /// The newest level that the program knows: that of this release, unless a test plays another one.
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

/// First pause after a failed attempt, milliseconds; doubles.
const BACKOFF_MS_MIN: u64 = 50;
/// Longest one: thousands of daemons watch, and an election needs some of the members' time.
const BACKOFF_MS_MAX: u64 = 2_000;
/// Longest one of commands: IO may wait for a membership.
const COMMAND_BACKOFF_MS_MAX: u64 = 500;
/// Leaders that are remembered beside the members that were named: all may have been replaced since.
const HEARD_MAX: usize = 8;

/// A client of metad. Clones share the connection.
#[derive(Clone, Debug)]
pub struct MetadClient(Rc<Shared>);

#[derive(Debug)]
struct Shared {
    config: ClientConfig,
    id: ClientId,
    sequence: RefCell<Sequence>,
    /// Rung when a command has ended.
    ended: Notify,
    /// Bounds commands in flight.
    slots: Semaphore,
    connecting: Mutex<()>,
    link: RefCell<Option<Rc<Link>>>,
    /// Where the leader was said to be.
    leader: RefCell<Option<String>>,
    /// Leaders so far that nobody has named, the newest last.
    heard: RefCell<VecDeque<String>>,
    next_member: Cell<usize>,
    /// Members that timed out. Each is skipped once in the search for the leader.
    timed_out: RefCell<BTreeSet<String>>,
    has_reached: Cell<bool>,
    left_out: RefCell<Option<LeftOut>>,
    /// Rung when that is news.
    found_left_out: Notify,
    /// The last attempt brought no answer.
    is_retrying: Cell<bool>,
    /// What daemons are to do, as it came last.
    lists: RefCell<watch::Lists>,
    /// Rung after each new connection, so that reports are repeated to a new leader at once.
    relinked: Notify,
    /// The current connection has brought an answer.
    link_has_answered: Cell<bool>,
    /// Notified when a connection brings its first answer, so that watches leave the connections before it.
    leader_found: Notify,
}

/// Somebody who takes part no more.
#[derive(Debug)]
struct LeftOut {
    address: String,
    /// With those who do.
    why: String,
}

/// That of a command under way.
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
    /// Waits while metad might forget its reply to an older command that is under way.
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

/// How long an answer may take.
#[derive(Clone, Copy, Debug)]
struct Patience {
    attempt: Option<Duration>,
    total: Option<Duration>,
    /// Longest pause between two attempts.
    pause_ms_max: u64,
}

/// Doubling, spread by a quarter so that clients of a dead leader do not come together.
fn backoff(failures: u32, ms_max: u64) -> Duration {
    let base = BACKOFF_MS_MIN.saturating_mul(1 << failures.min(10));
    let base = base.min(ms_max);
    let spread = u64::from(Uuid::new_v4().as_bytes()[0]) * (base / 4 + 1) / 256;
    Duration::from_millis(base + spread)
}

enum Attempt {
    /// Ask again; with the leader's address if it is known.
    Redirected(Option<String>),
    /// The leader has answered on a newer connection. Ask again there.
    Replaced,
    /// The link is of no more use.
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

    /// Whether the last attempt brought no answer, and the next one is to come or under way.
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

    /// Carries out a command once, whatever happens to connections and leaders meanwhile.
    /// [`MetadError::Unreachable`]: it is unknown whether it was carried out.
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

    /// Asks the leader, with the usual patience.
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

    /// Asks something that is answered when something changes: waits as long as it takes, also
    /// while no member can be reached.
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
                // The last attempts come closer together, so that the time is used up.
                pause = pause.min(left / 2);
            }
            if left.is_some_and(|left| left < Duration::from_millis(BACKOFF_MS_MIN)) {
                // Of all that was tried, this says what to do.
                let left_out = self.left_out();
                return Err(MetadError::Unreachable {
                    members: self.0.config.members.join(", "),
                    waited_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
                    last: left_out.unwrap_or(why),
                });
            }
            tracing::debug!(%why, ?pause, "metad did not answer");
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
            Ok(Answer::NotLeader { leader, heirs }) => {
                self.discard(&link);
                let elsewhere = leader.map(|l| l.address).filter(|a| *a != link.address);
                if !heirs.is_empty() {
                    let heirs = heirs.into_iter().map(|m| m.address).collect();
                    let why = self.on_left_out(&link.address, heirs);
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

    /// The connection in use, or a new one: to the leader if it is known, else to the next member.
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

    /// During a search for the leader, a member must also answer within the connect timeout. The kernel accepts the
    /// connections of a process that hangs, and each such member would otherwise cost a whole answer timeout.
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

    /// Somebody who was asked takes part in the cluster no more. Others do, where it says.
    fn on_left_out(&self, address: &str, heirs: Vec<String>) -> String {
        let why = format!(
            "metad at {address} takes part in the cluster no more, which is at {} now",
            heirs.join(", ")
        );
        // It does not count as one that was reached.
        self.0.has_reached.set(false);
        heirs.iter().for_each(|heir| self.remember(heir));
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

    /// Who was left out may have been taken in again.
    fn on_taking_part(&self, address: &str) {
        let mut left_out = self.0.left_out.borrow_mut();
        left_out.take_if(|left_out| left_out.address == address);
    }

    fn left_out(&self) -> Option<String> {
        let left_out = self.0.left_out.borrow();
        left_out.as_ref().map(|left_out| left_out.why.clone())
    }

    /// Waits until a member that was named turns out to take part no more, and says where the cluster is.
    pub async fn outdated(&self) -> String {
        loop {
            if let Some(why) = self.left_out() {
                return why;
            }
            self.0.found_left_out.notified().await;
        }
    }

    /// The member to try when the leader is unknown. The loop ends because each skip removes an entry from the set.
    fn next_member(&self) -> String {
        loop {
            let member = self.next_in_rotation();
            if !self.0.timed_out.borrow_mut().remove(&member) {
                return member;
            }
        }
    }

    /// Goes through the configured members, and then through earlier leaders.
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

    /// Asks each member about itself, at the same time: those that are configured, then those that
    /// they know besides.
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

/// Asks one member, as a program that knows levels up to `knows`.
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
