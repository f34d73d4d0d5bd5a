//! Sends several commands to metad, after a dry run on the leader. If the dry run refuses one of them, none is sent.
//! This is not a transaction: a concurrent change can still cause a refusal halfway.

use crate::context::Context;
use crate::failure::Failure;
use crate::output::print_success;
use control_api::client::MetadError;
use control_api::{PlannedCommand, Question};
use control_state::{ClientId, Command};
use shardmap::level::Level;
use uuid::Uuid;

/// A command, and the sentence to print when it has succeeded.
pub(crate) type Step = (Command, String);

/// Removes repeated steps, and keeps the order.
pub(crate) fn distinct<T: PartialEq>(steps: Vec<T>) -> Vec<T> {
    let mut distinct = Vec::new();
    for step in steps {
        if !distinct.contains(&step) {
            distinct.push(step);
        }
    }
    distinct
}

impl Context {
    /// Asks the leader whether it would accept these commands in this order. Changes nothing.
    ///
    /// Below level 13 the leader may be of a release that cannot answer this, so nothing is checked.
    pub(crate) async fn dry_run(&self, commands: Vec<Command>) -> Result<(), MetadError> {
        if self.client.cluster().await?.level < Level(13) {
            return Ok(());
        }
        let client = ClientId(Uuid::new_v4());
        let planned = (1..)
            .zip(commands)
            .map(|(sequence, command)| PlannedCommand {
                client,
                sequence,
                command,
            });
        let accepted = self
            .client
            .query::<u32>(Question::DryRun(planned.collect()));
        accepted.await.map(drop)
    }

    /// Calls [`Self::dry_run`] if there are several commands. A single command needs no check, because it changes
    /// nothing if it is refused.
    pub(crate) async fn check_all(&self, commands: Vec<Command>) -> Result<(), MetadError> {
        if commands.len() < 2 {
            return Ok(());
        }
        self.dry_run(commands).await
    }

    /// Checks all steps, and then runs them. A step that is repeated runs once.
    pub(crate) async fn run_all(&self, steps: Vec<Step>) -> Result<(), Failure> {
        let distinct = distinct(steps);
        let commands = distinct.iter().map(|(command, _)| command.clone());
        self.check_all(commands.collect()).await?;
        for (command, sentence) in distinct {
            self.client.run::<()>(command).await?;
            print_success(self.format, &sentence);
        }
        Ok(())
    }
}
