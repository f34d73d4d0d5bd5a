//! Executes the client's commands on the stores, and records those that the model describes.

use super::store_on_disk::{Value, checksum_of};
use super::{Cluster, set, truth};
use slice::recovery::{BlockState, WrittenSet};
use store::core::io::Command as StoreCommand;
use store::{Response, StoreFault};
use volume::core::{Answer, Command, Fault, Payload, Position};

/// The model's value for a read that fails.
pub(super) const NONE: Value = -2;

/// Returns whether faults and other commands may overtake this one. The model combines the others into larger steps.
pub(super) const fn may_be_delayed(command: &Command) -> bool {
    matches!(
        command,
        Command::OpenSlice { .. }
            | Command::Read { .. }
            | Command::Write { .. }
            | Command::Inspect(..)
            | Command::Confirm(..)
            | Command::Settle { .. }
    )
}

fn for_store(command: Command) -> StoreCommand {
    match command {
        Command::Read {
            range, generation, ..
        } => StoreCommand::Read {
            range,
            into: (),
            generation,
        },
        Command::Write {
            range,
            fua,
            generation,
            ..
        } => StoreCommand::Write {
            range,
            from: (),
            fua,
            generation,
        },
        Command::Flush => StoreCommand::Flush,
        Command::OpenSlice { epoch } => StoreCommand::OpenSlice { epoch },
        Command::SliceState => StoreCommand::SliceState,
        Command::CloseSlice => StoreCommand::CloseSlice,
        Command::Stamp(stamp) => StoreCommand::Stamp(stamp),
        Command::Tick => StoreCommand::Tick,
        Command::ClearMarks {
            tick,
            idle_ticks,
            keep_max,
        } => StoreCommand::ClearMarks {
            tick,
            idle_ticks,
            keep_max,
        },
        Command::ReadMarks { from } => StoreCommand::ReadMarks { from },
        Command::AddMarks(regions) => StoreCommand::AddMarks(regions),
        Command::CompleteSlice(stamp) => StoreCommand::CompleteSlice(stamp),
        Command::ReadPresence {
            from,
            regions,
            after,
            upto,
            with_parents,
        } => StoreCommand::ReadPresence {
            from,
            regions,
            after,
            upto,
            with_parents,
        },
        Command::Inspect(range, generation) => StoreCommand::Inspect(range, generation),
        Command::Confirm(generation, blocks) => StoreCommand::Confirm(generation, blocks),
        Command::ReadWritten { from, set } => StoreCommand::ReadWritten { from, set },
        Command::Settle { all_in_sync } => StoreCommand::Settle { all_in_sync },
        Command::SetUnflushed(blocks) => StoreCommand::SetUnflushed(blocks),
        Command::ReadUnflushed => StoreCommand::ReadUnflushed,
        other => panic!("unexpected {other:?}"),
    }
}

fn for_client(result: Result<Response, StoreFault>) -> Result<Answer, Fault> {
    Ok(match result {
        Ok(Response::Done) => Answer::Done,
        Ok(Response::Opened(incarnation)) => Answer::Opened(incarnation),
        // The model has no reverts, and these stores have no open IDs.
        Ok(Response::Status(status)) => Answer::Status(slice::SliceStatus {
            reports_history: false,
            durable_checksums: false,
            ..status
        }),
        Ok(Response::Unflushed(blocks)) => Answer::Unflushed(blocks),
        Ok(Response::Tick(tick)) => Answer::Tick(tick),
        Ok(Response::Marks(regions, next)) => Answer::Marks(regions, next),
        Ok(Response::MarksLeft(left)) => Answer::MarksLeft(left),
        Ok(Response::Presence(found)) => Answer::Presence(found.into()),
        Ok(Response::Inspected(mut reports)) => {
            reports[0].digest = reports[0].checksum.into(); // all values have different checksums
            Answer::Inspected(reports)
        }
        Err(StoreFault::Doubtful { .. } | StoreFault::Corrupt { .. }) => return Err(Fault::Medium),
        other => panic!("unexpected {other:?}"),
    })
}

impl Cluster {
    /// Executes a command without recording it.
    pub(super) fn execute(&mut self, at: Position, command: &Command) -> Result<Answer, Fault> {
        let payload = match command {
            Command::Write {
                from: Payload::Copy(id),
                ..
            } => Some(self.client.copies[id]),
            Command::Write { .. } => Some(self.client.buffer),
            _ => None,
        };
        let store = &mut self.stores[at.index()];
        let answer = for_client(store.execute(for_store(command.clone()), payload))?;
        match command {
            Command::Read {
                into: Payload::Copy(id),
                ..
            } => {
                self.client.copies.insert(*id, store.value());
                return Ok(Answer::Copied { zero_blocks: 0 });
            }
            Command::Read {
                into: Payload::Host { .. },
                ..
            } => self.client.buffer = store.value(),
            _ => {}
        }
        Ok(answer)
    }

    pub(super) fn record_command(
        &mut self,
        at: Position,
        command: &Command,
        result: &Result<Answer, Fault>,
    ) {
        let store = &self.stores[at.index()];
        let value = if result.is_ok() { store.value() } else { NONE };
        let (action, fields) = match (command, result) {
            (
                Command::Read {
                    into: Payload::Copy(_),
                    ..
                },
                _,
            ) => ("fetch", format!(", v |-> {value}")),
            (Command::Read { .. }, _) => ("get", format!(", v |-> {value}")),
            (_, Err(fault)) => panic!("{command:?} failed: {fault}"),
            (Command::Write { fua, .. }, _) => {
                ("put", format!(", v |-> {value}, fua |-> {}", truth(*fua)))
            }
            (Command::Flush, _) => ("flush", String::new()),
            (Command::OpenSlice { .. }, _) => ("open", String::new()),
            (Command::Stamp(_), _) => ("stamp", String::new()),
            (Command::CompleteSlice(_), _) => ("complete", String::new()),
            (Command::Settle { .. }, _) => ("settled", String::new()),
            (_, Ok(Answer::MarksLeft(0))) => ("clear", String::new()),
            (_, Ok(Answer::Status(status))) => {
                let (unchecked, peers) = (truth(status.unchecked), set(status.crash_peers));
                (
                    "status",
                    format!(", unchecked |-> {unchecked}, m |-> {peers}"),
                )
            }
            (Command::ReadWritten { set, .. }, Ok(Answer::Presence(found))) => {
                let action = match set {
                    WrittenSet::Recent => "recent",
                    WrittenSet::Changed => "changed",
                };
                (
                    action,
                    format!(", has |-> {}", truth(!found.blocks.is_empty())),
                )
            }
            (_, Ok(Answer::Inspected(reports))) => {
                let (state, checksum) = (reports[0].state, reports[0].checksum);
                assert_eq!(checksum == checksum_of(value), state != BlockState::Corrupt);
                (
                    "inspect",
                    format!(", state |-> \"{state:?}\"").to_lowercase(),
                )
            }
            (Command::Confirm(_, blocks), _) => {
                let (guess, recorded) = (truth(blocks[0].is_guess), truth(store.has_guess()));
                (
                    "confirm",
                    format!(", guess |-> {guess}, recorded |-> {recorded}"),
                )
            }
            _ => return,
        };
        self.log_store(action, at, &fields);
    }
}
