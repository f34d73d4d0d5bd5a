//! Tries commands on a copy of the state, so that a client can learn whether all of them would be accepted before it
//! sends the first.

use super::node::Node;
use control_api::wall_clock::unix_ms;
use control_api::{Answer, PlannedCommand};
use control_state::{Command, Envelope, Refusal, RefusalCode, Reply, State, apply, limits};
use std::rc::Rc;

/// Enough for one command on every volume.
const COMMANDS_MAX: usize = limits::VOLUMES_MAX;

impl Node {
    pub(super) async fn dry_run(self: &Rc<Self>, mut commands: Vec<PlannedCommand>) -> Answer {
        if commands.len() > COMMANDS_MAX {
            return Answer::Refused(Refusal::new(
                RefusalCode::Limit,
                format!("a dry run of {} commands", commands.len()),
                format!("name at most {COMMANDS_MAX} objects in one command"),
            ));
        }
        if let Some(refused) = self.linearizable().await {
            return refused;
        }
        for planned in &mut commands {
            if let Err(refusal) = self.add_leader_view(&mut planned.command).await {
                return Answer::Refused(refusal);
            }
        }
        let state = self.machine.state().clone();
        match tokio::task::spawn_blocking(move || apply_all(state, commands, unix_ms())).await {
            Ok(Ok(accepted)) => Answer::DryRun(accepted),
            Ok(Err(refusal)) => Answer::Refused(refusal),
            Err(reason) => Answer::Unavailable(reason.to_string()),
        }
    }

    /// Adds and checks what only the leader knows, as for a real command, but without changing the leader's memory.
    async fn add_leader_view(self: &Rc<Self>, command: &mut Command) -> Result<(), Refusal> {
        self.with_view(|view| view.add_observations(command));
        if matches!(command, Command::SetMember { address, .. } if address.is_empty()) {
            self.check_set_member(command).await?;
        }
        Ok(())
    }
}

/// Returns the number of commands, or the first refusal.
fn apply_all(
    mut state: State,
    commands: Vec<PlannedCommand>,
    at_unix_ms: u64,
) -> Result<u32, Refusal> {
    let mut accepted = 0;
    for PlannedCommand {
        client,
        sequence,
        command,
    } in commands
    {
        let (level, index) = (state.level(), state.applied_index + 1);
        if !command.is_known_at(level) {
            return Err(Refusal::needs_level(command.required_level(), level));
        }
        let envelope = Envelope {
            level,
            client,
            sequence,
            at_unix_ms,
            command,
        };
        if let (Reply::Refused(refusal), _) = apply(&mut state, index, envelope) {
            return Err(refusal);
        }
        accepted += 1;
    }
    Ok(accepted)
}
