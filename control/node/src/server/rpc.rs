//! The RPC listener for clients and other members. A malformed message closes its own connection, and affects no other.

use super::audit::{Origin, Source};
use super::election::RAFT_HANGS;
use super::gate::{Admission, Admitted};
use super::node::Node;
use super::plaintext_peers::OpenConnection;
use super::{CONNECTIONS_MAX, QUESTIONS_PER_CONNECTION_MAX, TOOLS_MAX};
use crate::raft::Raft;
use crate::raft::acknowledgements::Progress;
use crate::raft::network::{
    deny_vote, handle_append, handle_snapshot, handle_vote, level_of_protocol, read_append,
    read_vote,
};
use capnp::Error;
use capnp::capability::Rc as CapRc;
use capnp_rpc::rpc_twoparty_capnp::Side;
use capnp_rpc::{RpcSystem, twoparty};
use control_api::link::{ACCESS_DENIED, halves, server_reader_options, set_socket_options};
use control_api::{Answer, MemberAddress, Question};
use control_leader::Program;
use control_leader::access::Caller;
use control_leader::members::{MemberIdentity, incarnation_of, is_for};
use control_state::Role;
use futures::AsyncReadExt as _;
use shardmap::level::Level;
use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use trust::KeyRing;
use ubs_capnp::control_capnp::{entrance, member, metad};
use ubs_capnp::wire::{Wire as _, Written as _};
use uuid::Uuid;

/// The delay after a failed accept. The usual cause is a lack of file descriptors, so some connections must close
/// first.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The number of bytes that are read from a connection that is not authenticated. It is ample for a join.
const UNAUTHENTICATED_BYTES_MAX: u64 = 64 * 1024;

/// Creates a listener with a backlog for all daemons of a cluster. They all connect at once after a leader change, and
/// a connection that does not fit in the backlog is retried only after seconds.
///
/// # Errors
/// Fails if the address is in use, or is not a local address.
pub fn listen(at: SocketAddr) -> io::Result<TcpListener> {
    let socket = if at.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    socket.bind(at)?;
    socket.listen(u32::try_from(CONNECTIONS_MAX).expect("a few thousand"))
}

/// Accepts connections for as long as the member runs.
pub(super) async fn serve(node: Rc<Node>, listener: TcpListener) {
    let open = Rc::new(Cell::new(0usize));
    let mut next_id = 0;
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(e) => {
                tracing::warn!(error = %e, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        if open.get() >= CONNECTIONS_MAX {
            let reason = format!("{CONNECTIONS_MAX} connections are open");
            node.gate.warn(peer, &reason);
            continue;
        }
        next_id += 1;
        open.set(open.get() + 1);
        let (served, open, id) = (Rc::clone(&node), Rc::clone(&open), next_id);
        node.spawn(async move {
            if let Err(e) = connection(&served, stream, peer, id).await {
                tracing::info!(%peer, error = %e, "connection closed");
            }
            open.set(open.get() - 1);
            served.with_policy(|leader, _, _| leader.on_disconnect(id));
        });
    }
}

async fn connection(
    node: &Rc<Node>,
    stream: TcpStream,
    peer: SocketAddr,
    id: u64,
) -> Result<(), Error> {
    set_socket_options(&stream).map_err(|e| Error::failed(e.to_string()))?;
    let admitted = match node.admit(stream, peer, id).await {
        Some(Admission::Rpc(admitted)) => admitted,
        Some(Admission::Relay(stream, leader)) => {
            // The caller is not authenticated, so it must not be able to flood the log.
            if let Err(error) = node.relay(stream, peer, leader).await {
                tracing::debug!(%peer, %error, "relayed connection closed");
            }
            return Ok(());
        }
        None => return Ok(()),
    };
    let Admitted {
        source,
        stream,
        caller,
        deadline,
        permits: _permits,
    } = admitted;
    let (reader, writer) = halves(stream);
    let reader = reader.take(deadline.map_or(u64::MAX, |_| UNAUTHENTICATED_BYTES_MAX));
    let network = twoparty::VatNetwork::new(reader, writer, Side::Server, server_reader_options());
    let shared = Rc::new(Connection {
        node: Rc::clone(node),
        id,
        source,
        caller,
        questions: Semaphore::new(QUESTIONS_PER_CONNECTION_MAX),
        permit: RefCell::default(),
        listed: RefCell::default(),
    });
    let server: entrance::Client = capnp_rpc::new_client(EntranceServer(shared));
    let system = RpcSystem::new(Box::new(network), Some(server.client));
    if let Some(deadline) = deadline {
        // An error of an unauthenticated peer is not logged, so that it cannot flood the log.
        drop(tokio::time::timeout_at(deadline, system).await);
        return Ok(());
    }
    tokio::select! {
        ended = system => ended,
        reason = node.until_denied(caller) => Err(Error::failed(reason)),
    }
}

struct Connection {
    node: Rc<Node>,
    id: u64,
    source: Source,
    caller: Caller,
    questions: Semaphore,
    /// The permit of a connection from a program that is not a daemon.
    permit: RefCell<Option<OwnedSemaphorePermit>>,
    /// The entry of a plaintext connection in the list for `ubsctl security`.
    listed: RefCell<Option<OpenConnection>>,
}

impl Connection {
    /// Refuses a caller that the member does not accept. `remedy` is for a caller without a certificate.
    fn check_caller(&self, remedy: &str) -> Result<(), Error> {
        let Err(mut reason) = self.node.check_caller(self.caller) else {
            return Ok(());
        };
        if self.caller == Caller::Plaintext {
            reason = format!("{reason}; {remedy}");
        }
        self.node.gate.warn(self.source.peer, &reason);
        Err(Error::failed(format!("{ACCESS_DENIED}{reason}")))
    }

    fn is_member(&self) -> bool {
        matches!(self.caller, Caller::Certified(own) if own.role == Role::Metad)
    }

    /// Refuses a connection from a tool if `TOOLS_MAX` of them are open. Only in plaintext does the name that a program
    /// gives decide whether it is a daemon.
    fn admit(&self, program: &Program) -> Result<(), Error> {
        let is_tool = match self.caller {
            Caller::Plaintext => !program.is_daemon(),
            Caller::Anonymous => false,
            Caller::Certified(own) => !own.role.is_daemon() && !self.is_member(),
        };
        let mut permit = self.permit.borrow_mut();
        if permit.is_none() && is_tool {
            let free = Arc::clone(&self.node.tools).try_acquire_owned();
            let full = |_| {
                format!(
                    "{TOOLS_MAX} connections from programs other than daemons are open: close some"
                )
            };
            *permit = Some(free.map_err(full).map_err(Error::overloaded)?);
        }
        let mut listed = self.listed.borrow_mut();
        if listed.is_none() && self.caller == Caller::Plaintext {
            *listed = Some(
                self.node
                    .plaintext_peers
                    .open(self.source.peer.ip(), &program.name),
            );
        }
        Ok(())
    }
}

struct EntranceServer(Rc<Connection>);

fn check_protocol(theirs: u16) -> Result<(), Error> {
    if theirs == ubs_capnp::PROTOCOL {
        return Ok(());
    }
    let ours = ubs_capnp::PROTOCOL;
    Err(Error::failed(format!(
        "this metad speaks protocol {ours}, the other program {theirs}: upgrade the older one"
    )))
}

/// Returns the level of another member's messages, or an error if this member does not support it.
fn check_level(node: &Node, protocol: u16) -> Result<Level, Error> {
    let (level, known) = (level_of_protocol(protocol), &node.config.levels);
    if known.contains(&level) {
        return Ok(level);
    }
    Err(Error::failed(format!(
        "member {} supports {} to {}, but the message is at {level}: upgrade the older one",
        node.config.id,
        known.start(),
        known.end()
    )))
}

impl entrance::Server for EntranceServer {
    async fn metad(
        self: CapRc<Self>,
        params: entrance::MetadParams,
        mut results: entrance::MetadResults,
    ) -> Result<(), Error> {
        let params = params.get()?;
        check_protocol(params.get_protocol())?;
        let program = Program::new(String::get(params.get_program())?, params.get_knows());
        self.0.check_caller(self.0.node.plaintext_remedy())?;
        self.0.admit(&program)?;
        let asked = MetadServer {
            connection: Rc::clone(&self.0),
            origin: Origin {
                connection: self.0.id,
                source: self.0.source,
                caller: self.0.caller,
                program: Rc::new(program),
            },
        };
        results.get().set_metad(capnp_rpc::new_client(asked));
        Ok(())
    }

    async fn member(
        self: CapRc<Self>,
        params: entrance::MemberParams,
        mut results: entrance::MemberResults,
    ) -> Result<(), Error> {
        let params = params.get()?;
        self.0.check_caller(
            "run `ubsctl token metad --for ID` as root on a member that has the cluster key, and `ubsctl join` on the \
             member that does not",
        )?;
        let may_be_member = self.0.caller == Caller::Plaintext || self.0.is_member();
        if !may_be_member || self.0.source.relay.is_some() {
            let reason = "only a member of metad may use the interface for members";
            self.0.node.gate.warn(self.0.source.peer, reason);
            return Err(Error::failed(format!("{ACCESS_DENIED}{reason}")));
        }
        let node = Rc::clone(&self.0.node);
        let peer = Peer {
            level: check_level(&node, params.get_protocol())?,
            max_level: Level(params.get_knows()).max(Level::FIRST),
            is_authenticated: self.0.is_member(),
            node,
        };
        results.get().set_member(capnp_rpc::new_client(peer));
        Ok(())
    }
}

struct MetadServer {
    connection: Rc<Connection>,
    origin: Origin,
}

impl metad::Server for MetadServer {
    async fn ask(
        self: CapRc<Self>,
        params: metad::AskParams,
        mut results: metad::AskResults,
    ) -> Result<(), Error> {
        let question = Question::get(params.get()?.get_question())?;
        drop(params);
        let Connection {
            node, questions, ..
        } = self.connection.as_ref();
        let answer = match questions.try_acquire() {
            Ok(_open) => {
                // A leadership transfer is answered after this member has stopped serving.
                let is_transfer = matches!(question, Question::HandOver { .. });
                let answer = node.answer(&self.origin, question);
                if is_transfer {
                    answer.await
                } else {
                    node.while_serving(answer).await
                }
            }
            Err(_) => Answer::Unavailable(format!(
                "{QUESTIONS_PER_CONNECTION_MAX} requests are open on this connection"
            )),
        };
        results.get().set_answer(answer.put())
    }
}

/// The server side of another member's calls.
struct Peer {
    node: Rc<Node>,
    /// The level of its messages.
    level: Level,
    /// The newest level that it supports.
    max_level: Level,
    /// Whether it has presented a member's certificate.
    is_authenticated: bool,
}

impl Peer {
    /// Returns the Raft instance, after checking that a message is for this member's cluster, lineage and incarnation.
    fn raft_of(&self, cluster: Uuid, receiver: u64, lineage: u16) -> Result<Raft, Error> {
        let node = &self.node;
        if self.max_level < node.level() {
            return Err(Error::failed(format!(
                "the cluster is at {}, which this program does not support: upgrade it",
                node.level()
            )));
        }
        let info = node.info();
        if let Some(raft) = node.raft().filter(|_| info.cluster == cluster) {
            let lineage = lineage.max(1); // releases before level 12 send 0
            if lineage != info.lineage {
                return Err(Error::failed(format!(
                    "member {} is in lineage {} of the cluster, but the message is for lineage {lineage}",
                    info.id, info.lineage
                )));
            }
            if is_for(receiver, node.raft_id()) {
                return Ok(raft);
            }
            return Err(self.wrong_incarnation(receiver));
        }
        if info.cluster == Uuid::nil() {
            let note = format!(
                "this member belongs to cluster {cluster}, but its data directory is empty: a member that lost its \
                 data must not vote; put its own directory back if it still exists, or wait until it is admitted \
                 again"
            );
            node.warn_once(&note);
        }
        Err(Error::failed(format!(
            "member {} belongs to cluster {}, the message to cluster {cluster}",
            info.id, info.cluster
        )))
    }

    /// Returns the error for a message to an earlier or a later incarnation of this member.
    fn wrong_incarnation(&self, receiver: u64) -> Error {
        let node = &self.node;
        let (ours, meant) = (node.identity().incarnation, incarnation_of(receiver));
        if meant > ours {
            node.warn_once(
                "this data directory is an old one: the member has since been admitted again with an empty one; move \
                 the directory aside and start metad again",
            );
        }
        let id = node.config.id;
        Error::failed(format!(
            "member {id} is incarnation {ours}, but the message is for incarnation {meant}"
        ))
    }
}

fn malformed(e: &std::io::Error) -> Error {
    Error::failed(format!("malformed Raft message: {e}"))
}

impl member::Server for Peer {
    async fn facts(
        self: CapRc<Self>,
        _: member::FactsParams,
        mut results: member::FactsResults,
    ) -> Result<(), Error> {
        results.get().set_facts(self.node.info().put())
    }

    async fn adopt(
        self: CapRc<Self>,
        params: member::AdoptParams,
        _: member::AdoptResults,
    ) -> Result<(), Error> {
        let params = params.get()?;
        let cluster = Uuid::get(params.get_cluster())?;
        let members = Vec::<MemberAddress>::get(params.get_members())?;
        let node = &self.node;
        if !members.iter().any(|m| m.id == node.config.id) || cluster == Uuid::nil() {
            return Err(Error::failed(format!(
                "member {} is not among the members of the cluster it is asked to join",
                node.config.id
            )));
        }
        let at = MemberIdentity {
            cluster,
            lineage: params.get_lineage().max(1),
            incarnation: params.get_life(),
        };
        node.adopt(at, &members)
            .await
            .map_err(|e| Error::failed(e.to_string()))
    }

    async fn lead(
        self: CapRc<Self>,
        params: member::LeadParams,
        _: member::LeadResults,
    ) -> Result<(), Error> {
        let params = params.get()?;
        let raft = self.raft_of(
            Uuid::get(params.get_cluster())?,
            params.get_receiver(),
            params.get_lineage(),
        )?;
        let stands = raft.trigger().elect().await;
        stands.map_err(|e| Error::failed(e.to_string()))
    }

    async fn append(
        self: CapRc<Self>,
        params: member::AppendParams,
        mut results: member::AppendResults,
    ) -> Result<(), Error> {
        let params = params.get()?;
        let raft = self.raft_of(
            Uuid::get(params.get_cluster())?,
            params.get_receiver(),
            params.get_lineage(),
        )?;
        let rpc = read_append(self.level, params.get_message()?).map_err(|e| malformed(&e))?;
        let node = &self.node;
        node.check_not_reverted(Progress::get(params.get_known())?)?;
        node.check_not_diverged(&rpc)?;
        node.on_leader_commit(rpc.leader_commit.map(|id| id.index));
        let answer = handle_append(&raft, &node.acknowledgements, self.level, rpc).await;
        let answer = answer.map_err(|e| malformed(&e))?;
        results.get().set_message(&answer);
        Ok(())
    }

    async fn vote(
        self: CapRc<Self>,
        params: member::VoteParams,
        mut results: member::VoteResults,
    ) -> Result<(), Error> {
        let params = params.get()?;
        let raft = self.raft_of(
            Uuid::get(params.get_cluster())?,
            params.get_receiver(),
            params.get_lineage(),
        )?;
        let rpc = read_vote(self.level, params.get_message()?).map_err(|e| malformed(&e))?;
        let node = &self.node;
        node.check_not_reverted(Progress::get(params.get_known())?)?;
        let answer = if !node.can_connect_to(rpc.vote.leader_id.node_id).await {
            deny_vote(self.level, node.log.vote(), None)
        } else if let Some(committed) = node.missing_committed_entry(&raft, &rpc).await {
            deny_vote(self.level, node.log.vote(), Some(committed))
        } else {
            handle_vote(&raft, self.level, rpc).await
        };
        let answer = answer.map_err(|e| malformed(&e))?;
        results.get().set_message(&answer);
        Ok(())
    }

    async fn probe(
        self: CapRc<Self>,
        params: member::ProbeParams,
        mut results: member::ProbeResults,
    ) -> Result<(), Error> {
        let params = params.get()?;
        self.raft_of(
            Uuid::get(params.get_cluster())?,
            params.get_receiver(),
            params.get_lineage(),
        )?;
        let state = self.node.elections.core.borrow().state(self.node.now());
        let hangs = || Error::failed(RAFT_HANGS.into());
        results.get().set_state(state.ok_or_else(hangs)?.put())
    }

    async fn recall(
        self: CapRc<Self>,
        params: member::RecallParams,
        mut results: member::RecallResults,
    ) -> Result<(), Error> {
        let params = params.get()?;
        let (node, at) = (&self.node, self.node.identity());
        let theirs = (Uuid::get(params.get_cluster())?, params.get_lineage());
        // A member of another cluster or lineage has nothing to report.
        if theirs == (at.cluster, at.lineage) {
            let acknowledged = node.acknowledgements.of(params.get_member());
            results.get().set_promised(acknowledged.put()).done();
            results.get().set_committed(node.committed().put()).done();
        }
        Ok(())
    }

    async fn keys(
        self: CapRc<Self>,
        _: member::KeysParams,
        mut results: member::KeysResults,
    ) -> Result<(), Error> {
        self.node.reload_keys().await;
        results.get().set_keys(self.node.keys.ids().put())
    }

    async fn store_keys(
        self: CapRc<Self>,
        params: member::StoreKeysParams,
        _: member::StoreKeysResults,
    ) -> Result<(), Error> {
        if !self.is_authenticated {
            return Err(Error::failed("keys are accepted only over TLS".into()));
        }
        let text = String::get(params.get()?.get_keys())?;
        let ring = KeyRing::parse(&text).map_err(|e| Error::failed(e.to_string()))?;
        self.node.store_keys(ring).await.map_err(Error::failed)
    }

    async fn install_snapshot(
        self: CapRc<Self>,
        params: member::InstallSnapshotParams,
        mut results: member::InstallSnapshotResults,
    ) -> Result<(), Error> {
        let params = params.get()?;
        let raft = self.raft_of(
            Uuid::get(params.get_cluster())?,
            params.get_receiver(),
            params.get_lineage(),
        )?;
        let answer = handle_snapshot(&raft, self.level, params.get_message()?)
            .await
            .map_err(|e| malformed(&e))?;
        results.get().set_message(&answer);
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[tokio::test]
    async fn the_backlog_holds_hundreds_of_connections() {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let at = listener.local_addr().unwrap();
        let all = (0..400).map(|_| TcpStream::connect(at));
        let all = futures::future::try_join_all(all);
        // A connection that does not fit in the backlog would wait forever, because nothing accepts.
        let all = tokio::time::timeout(Duration::from_secs(20), all).await;
        assert_eq!(
            all.expect("all connections fit in the backlog")
                .unwrap()
                .len(),
            400
        );
    }
}
