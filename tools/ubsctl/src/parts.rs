//! Runs paginated queries about slices, such as their space usage, on many storageds. Each server has one request in
//! flight at a time.

use crate::storageds::{Ask, Question, SERVERS_MAX, Storaged, Storageds};
use futures::stream::{StreamExt as _, iter};
use nvmf::initiator::{ErrandFault, Reply};
use nvmf::proto::status::Status;
use shardmap::units::Nsid;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

pub(crate) type Told = slice::Answer;

/// A paginated query. It builds the request for the part that begins at a given extent, and decodes the answer.
pub(crate) trait Subject {
    type Part;

    fn question(&self, from: u64) -> Ask;

    /// Returns the part and the extent at which the next part begins, or `None` if the answer does not match the
    /// request.
    fn part(&self, told: Told) -> Option<(Self::Part, Option<u64>)>;
}

/// Queries every slice, and returns either all its parts or an error message, in the order of `slices`.
pub(crate) async fn ask<S: Subject>(
    host_nqn: String,
    slices: Vec<(Storaged, Nsid)>,
    patience: Duration,
    subject: &S,
) -> Result<Vec<Result<Vec<S::Part>, String>>, String> {
    let storageds = &Storageds::begin(host_nqn).await?;
    let until = Instant::now() + patience;
    let mut servers: BTreeMap<Storaged, Vec<(usize, Nsid)>> = BTreeMap::new();
    for (place, (storaged, nsid)) in slices.into_iter().enumerate() {
        servers.entry(storaged).or_default().push((place, nsid));
    }
    let asked = iter(servers).map(|(storaged, slices)| async move {
        let mut answers = Vec::new();
        let ask_all = async {
            for (place, nsid) in &slices {
                answers.push((*place, parts(storageds, &storaged, *nsid, subject).await));
            }
        };
        let in_time = timeout_at(until, ask_all).await.is_ok();
        storageds.let_go(&storaged);
        let left = slices.iter().skip(answers.len());
        assert!(!in_time || left.len() == 0, "every slice was queried");
        let late = || Err(format!("{} did not answer in time", storaged.address));
        let late: Vec<_> = left.map(|(place, _)| (*place, late())).collect();
        iter(answers.into_iter().chain(late))
    });
    let answers = asked.buffer_unordered(SERVERS_MAX).flatten();
    let answers: BTreeMap<usize, _> = answers.collect().await;
    Ok(answers.into_values().collect())
}

async fn parts<S: Subject>(
    storageds: &Storageds,
    storaged: &Storaged,
    nsid: Nsid,
    subject: &S,
) -> Result<Vec<S::Part>, String> {
    let (mut parts, mut from) = (Vec::new(), 0);
    loop {
        let command = subject.question(from);
        let question = Question::Slice(nsid, command.clone());
        let reply = storageds.ask(storaged, question).await;
        let Reply { result, data } = reply.map_err(|fault| match fault {
            ErrandFault::Lost(_) => format!("{} {fault}", storaged.address),
            ErrandFault::Refused(Status::INVALID_OPCODE) => {
                format!(
                    "the storaged at {} runs an earlier release",
                    storaged.address
                )
            }
            ErrandFault::Refused(_) => format!("{nsid} {fault}"),
        })?;
        let told = command.answer(result, &data).ok();
        let (part, next) = match told.and_then(|told| subject.part(told)) {
            Some((part, next)) if next.is_none_or(|next| next > from) => (part, next),
            Some(_) | None => {
                return Err("the storaged sent an invalid answer; check its version".into());
            }
        };
        parts.push(part);
        match next {
            Some(next) => from = next,
            None => return Ok(parts),
        }
    }
}
