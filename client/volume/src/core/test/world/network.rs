//! The network of the simulation: delivers commands to the stores and answers to the client, and opens and breaks
//! connections.

use super::{Client, MS, SentCommand, SimEvent, World};
use crate::core::test::store::Message;
use crate::core::{Answer, Command, CommandId, Event, Fault, Members, Payload, Position};

impl World {
    pub(super) fn send(&mut self, id: CommandId, at: Position, what: Command) {
        self.check_s3_command(at, &what);
        self.check_guesses(&what);
        let client = self.client.as_mut().expect("it sends");
        let association = client.associations[&at];
        let data = if let Command::Write { range, from, .. } = &what {
            let count = range.blocks().0 as usize;
            match from {
                Payload::Discard => unreachable!("only for reads"),
                Payload::Retained {
                    buffer,
                    first_block,
                } => {
                    assert!(*buffer >= client.released, "buffer {buffer} was released");
                    let first = *first_block as usize;
                    client.retained[usize::try_from(*buffer).unwrap()][first..first + count]
                        .to_vec()
                }
                Payload::Host { op, first_block } => {
                    let first = *first_block as usize;
                    client.calls[op].data[first..first + count].to_vec()
                }
                Payload::Copy(copy) => {
                    let blocks = range.start().0..range.end().0;
                    blocks.map(|block| client.copies[copy][&block]).collect()
                }
            }
        } else {
            Vec::new()
        };
        note!(self, "  to {at}: {id:?} {what:?} {data:?}");
        if let Command::Write {
            from: Payload::Host { .. },
            ..
        } = &what
        {
            self.record_sent(data[0]);
            self.shard_sent(data[0]);
        }
        let client = self.client.as_mut().expect("it sends");
        let is_stamp = |it: &Command| matches!(it, Command::Stamp(_) | Command::CompleteSlice(_));
        let mut inflight = client.inflight.values();
        assert!(
            !is_stamp(&what)
                || !inflight.any(|(to, on, it)| (*to, *on) == (at, association) && is_stamp(it)),
            "seed {}: a store may apply two stamps in either order",
            self.plan.seed
        );
        assert!(
            client
                .inflight
                .insert(id, (at, association, what.clone()))
                .is_none()
        );
        let client = client.client_no;
        let restarts = self.stores[at.index()].restarts;
        let delay = self.delay_of(at);
        let message = Message { what, data };
        self.after(
            delay,
            SimEvent::ToStore(SentCommand {
                at,
                restarts,
                association,
                client,
                id,
                message,
            }),
        );
    }

    pub(super) fn reach_store(&mut self, sent: &SentCommand) -> Result<(), String> {
        let SentCommand {
            at,
            restarts,
            association,
            client,
            id,
            ref message,
        } = *sent;
        let (errors, draw) = (
            self.plan.medium_errors && !self.faults_stopped,
            self.rng.below(400),
        );
        let store = &mut self.stores[at.index()];
        let others = store.is_successor(restarts);
        if !others && (!store.up || store.restarts != restarts) {
            return Ok(());
        }
        let data = matches!(message.what, Command::Write { .. } | Command::Read { .. });
        let marked = store.marks.contains_key(&0);
        let is_full = if self.plan.often_full {
            (3..23).contains(&draw)
        } else {
            draw == 1
        };
        let result = if others {
            Err(Fault::Refused)
        } else if errors && data && draw == 0 {
            Err(Fault::Medium)
        } else if errors && matches!(message.what, Command::Write { .. }) && is_full {
            Err(Fault::NoSpace)
        } else if errors && draw == 2 {
            Err(Fault::Transient)
        } else {
            store.perform(association, message, self.map.size_blocks)
        };
        if let Err(fault) = &result {
            note!(self, "  store {at} refuses {id:?}: {fault:?}");
            self.shard_refused(client);
            let is_displaced = *fault == Fault::NotOpen && self.stores[at.index()].has_session();
            if self.detaching && is_displaced {
                self.displaced_in_detach.insert(at);
            }
        } else {
            self.shard_performed(sent, marked);
            self.check_performed(sent)?;
            if matches!(message.what, Command::CompleteSlice(_)) {
                self.after(MS, SimEvent::DropDeleted(at)); // as storaged does
            }
        }
        let delay = self.delay_of(at);
        self.after(
            delay,
            SimEvent::ToClient {
                client,
                association,
                at,
                id,
                result,
            },
        );
        Ok(())
    }

    pub(super) fn reach_client(
        &mut self,
        client_no: u64,
        association: u64,
        at: Position,
        id: CommandId,
        result: Result<(Answer, Vec<u64>), Fault>,
    ) -> Result<(), String> {
        let current = |c: &&mut Client| {
            c.client_no == client_no && c.associations.get(&at) == Some(&association)
        };
        let Some(client) = self.client.as_mut().filter(current) else {
            return Ok(());
        };
        let Some((_, _, what)) = client.inflight.remove(&id) else {
            assert!(client.cancelled.remove(&id), "answered twice");
            return Ok(());
        };
        let result = result.map(|(answer, data)| {
            if let Command::Read { into, range, .. } = &what {
                match into {
                    Payload::Discard | Payload::Retained { .. } => {}
                    Payload::Host { op, first_block } => {
                        if let Some(call) = client.calls.get_mut(op) {
                            let first = *first_block as usize;
                            call.data[first..first + data.len()].copy_from_slice(&data);
                        }
                    }
                    Payload::Copy(copy) => {
                        client
                            .copies
                            .insert(*copy, (range.start().0..).zip(data).collect());
                    }
                }
            }
            answer
        });
        self.record_answer(id, &what, &result);
        self.shard_heard(at, id, result.is_ok());
        self.step(Event::Done {
            command: id,
            result,
        })
    }

    pub(super) fn path_up(&mut self, client_no: u64, at: Position) -> Result<(), String> {
        let up = self.stores[at.index()].up;
        let Some(client) = self.client.as_mut().filter(|c| c.client_no == client_no) else {
            return Ok(());
        };
        if !up {
            self.after(
                20 * MS,
                SimEvent::PathUp {
                    client: client_no,
                    at,
                },
            );
            return Ok(());
        }
        if self.plan.moves && (client.associations.contains_key(&at) || !client.wants(at)) {
            return Ok(()); // meant for the previous store in this replica slot
        }
        self.associations += 1;
        let fresh = client.associations.insert(at, self.associations).is_none();
        assert!(fresh, "one path at a time");
        self.step(Event::PathUp(at))
    }

    /// Breaks the connection to a store, and to any store that shares its server.
    pub(super) fn break_path(&mut self, at: Position, pause: u64) -> Result<(), String> {
        let Some(client) = self.client.as_mut() else {
            return Ok(());
        };
        let pair = [at.index(), at.index() ^ 1].map(Position::new);
        let there = if self.plan.pairs {
            &pair[..]
        } else {
            &pair[..1]
        };
        let there = there.iter().copied();
        let lost: Members = there
            .filter(|at| client.associations.remove(at).is_some())
            .collect();
        if lost.is_empty() {
            return Ok(());
        }
        client.inflight.retain(|_, (to, _, _)| !lost.has(*to));
        let client_no = client.client_no;
        for at in lost.iter() {
            self.after(
                pause,
                SimEvent::PathUp {
                    client: client_no,
                    at,
                },
            );
        }
        self.step(Event::PathLost(lost))
    }
}
