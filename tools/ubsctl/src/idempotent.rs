//! Implements `--if-not-exists` and `--if-exists`, with which a script can repeat a creation or a deletion.

use crate::batch::Step;
use crate::context::Context;
use crate::output::note_changed;
use crate::output::{Format, document, print_success};
use control_api::client::MetadError;
use control_state::{Command, RefusalCode};
use documents::merged;
use documents::volume::Deletion;
use operations::Failure;
use serde_json::json;
use std::collections::BTreeSet;

/// The option `--if-exists`.
#[derive(Clone, Copy, clap::Args)]
pub(crate) struct IfExists {
    /// Skip a name that does not exist, instead of failing.
    #[arg(long = "if-exists", id = "if_exists")]
    pub(crate) is_set: bool,
}

/// Refuses a pattern, a list, and a snapshot in place of another object. No object has such a name, so `--if-exists`
/// would report success although the intended objects remain.
fn check_is_one_name(kind: &str, name: &str) -> Result<(), Failure> {
    let remedy = if name.trim().contains(['*', '?', ',', ' ', '\n']) {
        "give each name in full, as a separate argument"
    } else if name.contains('@') && kind != "snapshot" {
        "delete a snapshot with `ubsctl snapshot rm`"
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!(
        "{name:?} cannot be the name of a {kind}; {remedy}"
    )))
}

/// Records which objects a command has deleted, and which did not exist.
pub(crate) struct Deletions<'a> {
    context: &'a Context,
    kind: &'static str,
    if_exists: bool,
    deleted: BTreeSet<String>,
    absent: BTreeSet<String>,
}

impl<'a> Deletions<'a> {
    pub(crate) const fn new(context: &'a Context, kind: &'static str, if_exists: IfExists) -> Self {
        Self {
            context,
            kind,
            if_exists: if_exists.is_set,
            deleted: BTreeSet::new(),
            absent: BTreeSet::new(),
        }
    }

    /// Passes on the result of a request about an object. Returns `None` if `--if-exists` excuses its absence.
    pub(crate) fn found<T>(
        &mut self,
        name: &str,
        result: Result<T, Failure>,
    ) -> Result<Option<T>, Failure> {
        match result {
            Err(Failure::NotFound(_)) if self.if_exists => {
                check_is_one_name(self.kind, name)?;
                self.skip(name);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    pub(crate) fn skip(&mut self, name: &str) {
        note_changed(false);
        self.absent.insert(name.to_owned());
    }

    /// Passes on the result of a dry run. Another command may have deleted an object since it was looked up.
    pub(crate) fn check(&self, dry_run: Result<(), MetadError>) -> Result<(), MetadError> {
        match dry_run {
            Err(e) if self.if_exists && e.refusal() == Some(RefusalCode::NotFound) => Ok(()),
            checked => checked,
        }
    }

    /// Sends the command that deletes an object. Returns false if the object was skipped.
    pub(crate) async fn run(&mut self, name: &str, command: Command) -> Result<bool, Failure> {
        let result = self.context.client.run::<()>(command).await;
        let is_deleted = self.found(name, result.map_err(Failure::from))?.is_some();
        note_changed(is_deleted);
        self.deleted.extend(is_deleted.then(|| name.to_owned()));
        Ok(is_deleted)
    }

    /// Checks the steps of all named objects, runs them, and prints the result. A step that is repeated runs once.
    pub(crate) async fn run_all(mut self, steps: Vec<(String, Step)>) -> Result<(), Failure> {
        let steps = crate::batch::distinct(steps);
        let commands = steps.iter().map(|(_, (command, _))| command.clone());
        self.check(self.context.check_all(commands.collect()).await)?;
        for (name, (command, sentence)) in steps {
            if self.run(&name, command).await? {
                print_success(self.context.format, &sentence);
            }
        }
        self.print();
        Ok(())
    }

    /// Prints the result.
    pub(crate) fn print(&self) {
        let format = self.context.format;
        for name in &self.absent {
            print_success(
                format,
                &format!("there is no {} {name} to delete", self.kind),
            );
        }
        if format == Format::Json {
            let changed = !self.deleted.is_empty();
            let deletion = Deletion {
                deleted: Vec::from_iter(self.deleted.clone()),
                absent: Vec::from_iter(self.absent.clone()),
            };
            document("Deletion", merged(json!({ "changed": changed }), deletion));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_pattern_or_a_list_does_not_count_as_absent() {
        for name in ["db-*", "a b", "a,b", "a\nb", "v@s"] {
            assert!(check_is_one_name("volume", name).is_err(), "{name}");
        }
        assert_eq!(check_is_one_name("volume", "db-1"), Ok(()));
        assert_eq!(check_is_one_name("snapshot", "v@s"), Ok(()));
    }
}
