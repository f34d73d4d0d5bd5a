//! Sends the commands and queries of the [`Server`](storaged_core::Server) to metad, and retries until metad answers.

use control_api::Filter;
use control_api::client::{MetadClient, MetadError};
use control_state::{Command, NewStore, Refusal, Reply};
use shardmap::level::Level;
use storaged_core::{Answer, Question, Registered};

/// The first level at which metad records an address for each store.
const ADDRESSES_SINCE: Level = Level(12);

/// Returns metad's answer to a question. Retries for as long as metad is unreachable.
pub(crate) async fn ask(client: &MetadClient, question: &Question) -> Answer {
    loop {
        match ask_once(client, question).await {
            Err(error @ MetadError::Unreachable { .. }) => {
                tracing::warn!(%error, "metad does not answer; the stores stay in service");
            }
            Err(error) => {
                log_refusal(question, &error);
                return Answer::Refused(error.to_string());
            }
            Ok(answer) => return answer,
        }
    }
}

async fn ask_once(client: &MetadClient, question: &Question) -> Result<Answer, MetadError> {
    let command = match question {
        Question::Command(command) => command,
        Question::Find(store) => {
            let filter = Filter {
                name: store.to_string(),
                version: 0,
            };
            let found = client.stores(filter).await?.list;
            return Ok(Answer::Found(found.first().map(|store| Registered {
                id: store.id,
                server: store.server,
                life: store.life,
            })));
        }
    };
    if let Command::RegisterStore(new) = command
        && new.address.is_some()
    {
        // An older metad would ignore the address and send hosts to the first reactor.
        let level = client.cluster().await?.level;
        if level < ADDRESSES_SINCE {
            return Ok(refuse_reactors(new, level));
        }
    }
    let reply = if let Command::RegisterServer(new) = command {
        let id = client.register_server(new.clone()).await?;
        tracing::info!(server = %id, address = %new.address, "registered");
        Reply::Server(id)
    } else {
        client.command(command.clone()).await?
    };
    if let (Command::RegisterStore(new), Reply::Store(id)) = (command, &reply) {
        tracing::info!(store = %id, uuid = %new.uuid, bytes = new.size_bytes, "registered");
    }
    Ok(Answer::Reply(reply))
}

fn refuse_reactors(new: &NewStore, level: Level) -> Answer {
    let why = Refusal::finish_upgrade(level).to_string();
    tracing::error!(store = %new.uuid, why = why, "a store that is not on the first reactor cannot be used yet; \
        until then set reactors = 1 in storaged.toml");
    Answer::Refused(why)
}

/// Logs the refusals that the server's state machine does not report itself.
fn log_refusal(question: &Question, error: &MetadError) {
    match question {
        Question::Find(store) => {
            tracing::warn!(%store, %error, "cannot look up the store in metad");
        }
        Question::Command(Command::RegisterStore(new)) => {
            tracing::error!(store = %new.uuid, %error, "metad refused the store; it is not used");
        }
        Question::Command(Command::WitnessStore { store, .. }) => {
            tracing::info!(%store, %error, "metad did not record the store's open ID");
        }
        Question::Command(Command::RegisterServer(_) | Command::ReportSetBack { .. }) => {}
        Question::Command(command) => {
            tracing::warn!(?command, %error, "metad refused the confirmation");
        }
    }
}
