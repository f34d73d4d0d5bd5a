//! Serves several commands that arrive in one request (ADR 0089). Each is authorized, checked and applied as if it had
//! come alone. They are proposed together, so they share a log entry.

use super::audit::Origin;
use super::node::Node;
use control_api::{Answer, BATCH_COMMANDS_MAX, PlannedCommand, Question};
use control_state::{Refusal, RefusalCode, Reply};
use futures::future::{FutureExt as _, join_all};
use std::rc::Rc;

impl Node {
    /// If any command must be repeated, the answer makes the client repeat all of them. Their sequence numbers keep the
    /// others from being applied twice.
    pub(super) async fn answer_batch(
        self: &Rc<Self>,
        origin: &Origin,
        commands: Vec<PlannedCommand>,
    ) -> Answer {
        if commands.len() > BATCH_COMMANDS_MAX {
            return Answer::Refused(Refusal::new(
                RefusalCode::Limit,
                format!("a batch of {} commands", commands.len()),
                format!("send at most {BATCH_COMMANDS_MAX} commands in one request"),
            ));
        }
        let answers = commands.into_iter().map(|planned| {
            let question = Question::Command {
                client: planned.client,
                sequence: planned.sequence,
                command: planned.command,
            };
            self.answer(origin, question).boxed_local()
        });
        let mut replies = Vec::new();
        for answer in join_all(answers).await {
            if let Answer::Command { reply, .. } = answer {
                replies.push(reply);
            } else if let Answer::Refused(refusal) = answer {
                replies.push(Reply::Refused(refusal));
            } else {
                return answer;
            }
        }
        Answer::Replies(replies)
    }
}
