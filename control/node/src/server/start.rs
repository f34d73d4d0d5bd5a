//! Starts a member: opens its data directory and spawns its tasks.

use super::config::{NodeConfig, StartError};
use super::directory::{Directory, move_aside};
use super::election;
use super::election_state::Elections;
use super::gate::Gate;
use super::keys::Keys;
use super::member_tokens::MemberTokens;
use super::node::Node;
use super::plaintext_peers::PlaintextPeers;
use super::proposals::Proposals;
use super::read_index::ReadIndex;
use super::revert_detection::{lost_progress, reverted_message};
use super::{
    PROPOSALS_MAX, TOOLS_MAX, bootstrap, key_refresh, leader_driver, members, rpc, upgrade,
};
use crate::raft::acknowledgements::Acknowledgements;
use crate::raft::clock::Clock;
use control_api::DirectoryState;
use control_leader::Leader;
use control_leader::members::MemberIdentity;
use control_state::ClientId;
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Notify, RwLock, Semaphore, watch};
use tokio::task::JoinSet;
use uuid::Uuid;

impl Node {
    /// Opens the data directory and starts serving. Raft starts as soon as the directory belongs to a cluster.
    ///
    /// An `async fn` is compiled in every crate that awaits it. With a boxed future, all callers share one copy of Raft
    /// and of the RPC server.
    #[inline(never)]
    pub fn start(
        config: NodeConfig,
        listener: TcpListener,
    ) -> LocalBoxFuture<'static, Result<Rc<Self>, StartError>> {
        Box::pin(Self::open_and_serve(config, listener))
    }

    async fn open_and_serve(
        config: NodeConfig,
        listener: TcpListener,
    ) -> Result<Rc<Self>, StartError> {
        let keys = Keys::open(&config)?;
        let directory = open_checked_directory(&config, &keys).await?;
        let node = Rc::new(Self::new(config, keys, directory));
        if node.cluster() != Uuid::nil() {
            node.start_raft().await?;
        }
        node.refresh_keys();
        node.spawn(key_refresh::run(Rc::clone(&node)));
        node.spawn(rpc::serve(Rc::clone(&node), listener));
        node.spawn(bootstrap::run(Rc::clone(&node)));
        node.spawn(election::run(Rc::clone(&node)));
        node.spawn(leader_driver::run(Rc::clone(&node)));
        node.spawn(upgrade::run(Rc::clone(&node)));
        node.spawn(members::run(Rc::clone(&node)));
        Ok(node)
    }

    fn new(config: NodeConfig, keys: Keys, directory: Directory) -> Self {
        let Directory {
            marker,
            log,
            machine,
            was_reverted,
        } = directory;
        let identity = marker.map_or(MemberIdentity::first(Uuid::nil()), |m| m.identity());
        let clock = Clock::start();
        Self {
            machine,
            policy: RefCell::new(Leader::new(config.leader(), clock.now())),
            history_check: RefCell::default(),
            tools: Arc::new(Semaphore::new(TOOLS_MAX)),
            keys,
            gate: Gate::new(&config),
            member_tokens: MemberTokens::default(),
            plaintext_peers: PlaintextPeers::default(),
            sent_states: RefCell::default(),
            reported: watch::Sender::new(0),
            deadline_moved: Notify::new(),
            proposals: Semaphore::new(PROPOSALS_MAX),
            waiting: Proposals::default(),
            read_index: ReadIndex::default(),
            own_client: ClientId(Uuid::new_v4()),
            own_sequence: Cell::new(0),
            note: RefCell::default(),
            metadata_backups: Cell::default(),
            removal: RefCell::default(),
            may_bootstrap: RefCell::new(if config.bootstrap_needs_permission {
                Err("is checking whether the cluster has existed before".into())
            } else {
                Ok(())
            }),
            member_wanted: Notify::new(),
            changing: Mutex::new(()),
            writing: RwLock::new(()),
            elections: Elections::new(&config),
            #[cfg(test)]
            cuts: crate::raft::link_cuts::Cuts::default(),
            acknowledgements: Acknowledgements::default(),
            leader_commit_index: Cell::new(None),
            directory_state: Cell::new(if was_reverted {
                DirectoryState::Reverted
            } else {
                DirectoryState::Normal
            }),
            is_reverted: watch::Sender::new(false),
            log,
            identity: Rc::new(Cell::new(identity)),
            raft: RefCell::new(None),
            raft_started: watch::Sender::new(false),
            clock,
            tasks: RefCell::new(JoinSet::new()),
            config,
        }
    }

    /// Starts a cluster with a single member.
    #[cfg(test)]
    pub(crate) async fn alone(dir: &std::path::Path) -> Rc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let config = NodeConfig {
            log_map_bytes: 64 << 20,
            state_map_bytes: 64 << 20,
            ..NodeConfig::new(1, dir, vec![control_api::MemberAddress { id: 1, address }])
        };
        Self::start(config, listener).await.unwrap()
    }
}

/// Opens the data directory. If the other members show that it was reverted, moves it aside and opens an empty one.
async fn open_checked_directory(config: &NodeConfig, keys: &Keys) -> Result<Directory, StartError> {
    let mut directory = Directory::open(config)?;
    keys.refresh(&directory.machine.state(), false);
    let known = lost_progress(config, &keys.dialer, &mut directory).await;
    let Some(known) = known.map_err(|e| StartError::Raft(e.to_string()))? else {
        return Ok(directory);
    };
    tracing::warn!("{}", reverted_message(config.id, known));
    directory.close();
    let dir = &config.data_dir;
    let old = move_aside(dir).map_err(|source| StartError::Data {
        dir: dir.display().to_string(),
        source,
    })?;
    tracing::info!("the older copy is in {}", old.display());
    Directory::open(config)
}
