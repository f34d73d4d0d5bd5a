//! Simulates a cluster with security, and the operator who enables it, changes its policy and rotates its key.
//!
//! metad's state machine and ticket issuer, and storaged's access control, are the real ones. `reactor::sim` simulates
//! the handshakes, `identities.rs` the certificates, and `intruder.rs` a machine that must be refused.

mod cases;
mod identities;
mod intruder;
mod metad_access;

pub(crate) use self::identities::Machine;

use self::identities::Certificates;
use self::intruder::Intruder;
use crate::plan::{CLUSTER, FIRST_POOL_SEED};
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::task::{SecurityTask, Task};
use control_state::{Command, KeyId, Reply, SecurityChange, SecurityMode, State, WireMode};
use reactor::sim::{HandshakeFaults, Prng, SimWorld};
use std::collections::BTreeMap;
use trust::{ClusterKey, KeyRing};
use uuid::Uuid;

/// This seed and the higher ones have security, and the seeds with pools repeat that division. It is a multiple of 7
/// and of 16, so adding it to a seed keeps the scenarios that depend on those remainders.
pub(crate) const FIRST_SECURE_SEED: u64 = 70_000_000_000_000;
const SECOND_NS: u64 = 1_000_000_000;
/// A salt that gives security a random stream of its own.
const SECURITY_SALT: u64 = 0x7365_6375_7265_0000;
/// The pause between two commands of the operator.
const PAUSE_NS: (u64, u64) = (SECOND_NS, 60 * SECOND_NS);
/// The time that an end of a handshake needs for a message: usually, and in a quarter of the clusters.
const HANDSHAKE_NS: (u64, u64) = (50_000, 1_000_000);
const SLOW_HANDSHAKE_NS: (u64, u64) = (50_000, 30_000_000);
/// In half of the clusters, one handshake message in this many is corrupt.
const CORRUPT_ONE_IN: u64 = 40;
/// The virtual seconds within which the operator completes a migration or a rotation, once the faults have ended.
const FINISH_S: u64 = 120;
/// The virtual seconds after which the hosts have noticed every association that the last change has closed.
const RENEWAL_S: u64 = 20;

pub(crate) const fn has_security(seed: u64) -> bool {
    seed % FIRST_POOL_SEED >= FIRST_SECURE_SEED
}

pub(crate) struct Security {
    prng: Prng,
    /// The cluster starts without security, and the operator enables it under load.
    is_migrated: bool,
    /// The keys that metad has.
    ring: KeyRing,
    /// The certificates that each machine has on its disk.
    certificates: BTreeMap<Uuid, Certificates>,
    intruder: Intruder,
}

fn draw_key(prng: &mut Prng) -> ClusterKey {
    let words: [[u8; 8]; 4] = std::array::from_fn(|_| prng.next_u64().to_le_bytes());
    ClusterKey::from_secret(words.as_flattened().try_into().expect("32 bytes"))
}

impl Security {
    /// Returns `None` for a seed without security, and then changes nothing in the world.
    pub(crate) fn draw(seed: u64, world: &mut SimWorld) -> Option<Self> {
        if !has_security(seed) {
            return None;
        }
        let mut prng = Prng::new(seed ^ SECURITY_SALT);
        Some(Self {
            is_migrated: prng.chance(1, 2),
            ring: KeyRing::new(draw_key(&mut prng)),
            certificates: BTreeMap::new(),
            intruder: Intruder::new(prng.fork(), world.add_node()),
            prng,
        })
    }

    fn newest_key(&self) -> KeyId {
        KeyId(self.ring.newest().0)
    }
}

/// Returns whether metad can be restored from a backup without a new key for every machine.
pub(crate) fn has_same_keys(backup: &State, state: &State) -> bool {
    backup.security().keys == state.security().keys
}

impl Sim {
    fn security(&mut self) -> &mut Security {
        self.security.as_mut().expect("this seed has security")
    }

    fn security_mode(&self) -> SecurityMode {
        self.metad.state.security().mode
    }

    /// Initialises metad's state, with security required unless the cluster starts without it.
    pub(crate) fn init_cluster(&mut self) {
        let (uuid, name) = (CLUSTER, "sim".into());
        let secure = self.security.as_ref().filter(|it| !it.is_migrated);
        let command = match secure.map(Security::newest_key) {
            Some(key) => Command::InitSecureCluster { uuid, name, key },
            None => Command::InitCluster { uuid, name },
        };
        self.rare
            .add(Rare::SecureFromStart, secure.is_some().into());
        self.metad.init(command);
        if self.security.is_some() {
            self.register_intruder();
        }
    }

    /// Makes a rebuilt state require security under the cluster key, as `metad --rebuild` does.
    pub(crate) fn install_cluster_key(&mut self) {
        if let Some((security, cluster)) = self
            .security
            .as_ref()
            .zip(self.metad.state.cluster.as_mut())
        {
            cluster.security.mode = SecurityMode::Required;
            cluster.security.wire = WireMode::Encrypted;
            cluster.security.keys = vec![security.newest_key()];
            self.rare.note(Rare::SecureRebuild);
        }
    }

    /// Starts the operator's commands, the intruder and the faults of handshakes.
    pub(crate) fn begin_security(&mut self) {
        let Some(Security { prng, .. }) = &mut self.security else {
            return;
        };
        let is_slow = prng.chance(1, 4);
        self.world.set_handshake_faults(HandshakeFaults {
            delay_ns: if is_slow {
                SLOW_HANDSHAKE_NS
            } else {
                HANDSHAKE_NS
            },
            fail_one_in: prng.chance(1, 2).then_some(CORRUPT_ONE_IN),
        });
        self.schedule_security(SecurityTask::Operate, PAUSE_NS);
        self.schedule_security(SecurityTask::Intrude, PAUSE_NS);
        self.renew_certificates();
    }

    fn schedule_security(&mut self, task: SecurityTask, pause_ns: (u64, u64)) {
        let pause_ns = self.security().prng.within(pause_ns.0, pause_ns.1);
        self.schedule(pause_ns, Task::Security(task));
    }

    pub(crate) fn on_security_task(&mut self, task: SecurityTask) {
        match task {
            SecurityTask::Operate if self.faults_ended => {}
            SecurityTask::Operate => {
                if self.metad.up {
                    self.operate_security();
                }
                self.schedule_security(task, PAUSE_NS);
            }
            SecurityTask::Renew => self.renew_certificates(),
            SecurityTask::Intrude => self.intrude(),
        }
    }

    /// Continues a migration, or else changes the policy or rotates the key.
    fn operate_security(&mut self) {
        let roll = self.security().prng.below(8);
        let security = self.metad.state.security();
        let other_wire = match security.wire {
            WireMode::Clear => WireMode::Encrypted,
            WireMode::Encrypted => WireMode::Clear,
        };
        match (security.mode, roll) {
            (SecurityMode::Off, _) => self.begin_migration(),
            (_, 0) => {
                self.change_security(SecurityChange::SetWire(other_wire), Rare::WireChanged);
            }
            (SecurityMode::Optional, _) => self.require_security(),
            (SecurityMode::Required, _) if security.keys.len() > 1 => self.finish_rekey(),
            (SecurityMode::Required, 1) => {
                self.change_security(SecurityChange::Relax, Rare::SecurityRelaxed);
            }
            (SecurityMode::Required, 2) => self.begin_rekey(),
            (SecurityMode::Required, _) => {}
        }
    }

    /// Sends a command of the operator, and counts its success. Returns false if metad refuses it.
    fn change_security(&mut self, change: SecurityChange, counted: Rare) -> bool {
        let reply = self.execute(Command::Security(change.clone()));
        self.log(format_args!("operator: {change:?}: {reply:?}"));
        let is_done = reply == Reply::Done;
        self.rare.add(counted, is_done.into());
        is_done
    }

    fn begin_migration(&mut self) {
        let key = self.security().newest_key();
        self.execute_or_fail(Command::Security(SecurityChange::Begin { key }));
        let is_attached = self.holder().is_some();
        self.rare.add(Rare::SecurityBegun, is_attached.into());
    }

    fn require_security(&mut self) {
        let view = self.leader_view();
        let checked = view.check_no_pending_reclaims();
        if let Err(refusal) = checked.and_then(|()| view.check_no_plaintext_data_peers()) {
            return self.log(format_args!("operator: {refusal}"));
        }
        let change = SecurityChange::Require { force: false };
        self.change_security(change, Rare::SecurityRequired);
    }

    fn begin_rekey(&mut self) {
        let security = self.security();
        let ring = security.ring.with_key(draw_key(&mut security.prng));
        security.ring = ring.expect("no rotation is in progress");
        let key = security.newest_key();
        self.execute_or_fail(Command::Security(SecurityChange::AddKey { key }));
    }

    fn finish_rekey(&mut self) {
        self.revoke_people();
        if let Err(refusal) = self.leader_view().check_no_pending_reclaims() {
            return self.log(format_args!("operator: {refusal}"));
        }
        if self.change_security(SecurityChange::FinishRekey { force: false }, Rare::Rekeyed) {
            let security = self.security();
            security.ring = security.ring.newest_only();
        }
    }

    /// Stops the intruder and the failures of handshakes.
    pub(crate) fn end_security_faults(&mut self) {
        if self.security.is_some() {
            self.world.set_handshake_faults(HandshakeFaults {
                delay_ns: HANDSHAKE_NS,
                fail_one_in: None,
            });
            self.end_intrusion();
        }
    }

    /// Checks that the operator can require security and finish a rotation without `--force`, and that the volume is
    /// healthy afterwards.
    pub(crate) fn check_security_completes(&mut self) {
        let is_complete = |sim: &Self| {
            let security = sim.metad.state.security();
            security.mode == SecurityMode::Required && security.keys.len() == 1
        };
        if self.security.is_none() || is_complete(self) {
            return;
        }
        for _ in 0..FINISH_S {
            if is_complete(self) || self.finding.is_some() {
                break;
            }
            match self.security_mode() {
                SecurityMode::Off => self.begin_migration(),
                SecurityMode::Optional => self.require_security(),
                SecurityMode::Required => self.finish_rekey(),
            }
            self.run_for(1);
        }
        self.wait_for(0, "security is required under one key", is_complete);
        self.run_for(RENEWAL_S);
        self.check_becomes_healthy("the volume is healthy with security required");
    }

    pub(crate) fn note_handshakes(&mut self) {
        let counts = self.world.handshake_counts();
        self.rare.add(Rare::HandshakeEncrypted, counts.encrypted);
        self.rare.add(Rare::HandshakeClear, counts.clear);
        self.rare.add(Rare::HandshakeFailed, counts.failed);
        self.rare.add(Rare::PlaintextFallback, counts.fallbacks);
    }
}
