//! Runs paginated queries on many storage servers about their slices (the part of one volume on one store), such as
//! queries for space usage. Each server has one request in flight at a time.

use backup::snapshot_reader::Connector;
use futures::stream::{StreamExt as _, iter};
use nvmf::initiator::{OneShotError, Reply};
use nvmf::proto::status::Status;
use shardmap::units::Nsid;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use transfer::storaged_pool::{Query, SERVERS_MAX, SliceCommand, Storaged, StoragedPool};

pub type SliceAnswer = slice::Response;

/// A paginated query. It builds the request for the part that begins at a given extent, and decodes the answer.
pub trait PagedQuery {
    type Part;

    fn request(&self, from: u64) -> SliceCommand;

    /// Returns the part and the extent at which the next part begins, or `None` if the answer does not match the
    /// request.
    fn part(&self, answer: SliceAnswer) -> Option<(Self::Part, Option<u64>)>;
}

/// Queries every slice, and returns either all its parts or an error message, in the order of `slices`.
pub async fn query_slices<S: PagedQuery>(
    connector: Connector,
    slices: Vec<(Storaged, Nsid)>,
    timeout: Duration,
    query: &S,
) -> Result<Vec<Result<Vec<S::Part>, String>>, String> {
    let pool = &StoragedPool::start(connector).await?;
    let until = Instant::now() + timeout;
    let mut servers: BTreeMap<Storaged, Vec<(usize, Nsid)>> = BTreeMap::new();
    for (index, (storaged, nsid)) in slices.into_iter().enumerate() {
        servers.entry(storaged).or_default().push((index, nsid));
    }
    let asked = iter(servers).map(|(storaged, slices)| async move {
        let mut answers = Vec::new();
        let ask_all = async {
            for (index, nsid) in &slices {
                answers.push((*index, parts(pool, &storaged, *nsid, query).await));
            }
        };
        let in_time = timeout_at(until, ask_all).await.is_ok();
        pool.disconnect(&storaged);
        let left = slices.iter().skip(answers.len());
        assert!(!in_time || left.len() == 0, "every slice was queried");
        let late = || Err(format!("{} did not answer in time", storaged.address));
        let late: Vec<_> = left.map(|(index, _)| (*index, late())).collect();
        iter(answers.into_iter().chain(late))
    });
    let answers = asked.buffer_unordered(SERVERS_MAX).flatten();
    let answers: BTreeMap<usize, _> = answers.collect().await;
    Ok(answers.into_values().collect())
}

async fn parts<S: PagedQuery>(
    pool: &StoragedPool,
    storaged: &Storaged,
    nsid: Nsid,
    query: &S,
) -> Result<Vec<S::Part>, String> {
    let (mut parts, mut from) = (Vec::new(), 0);
    loop {
        let command = query.request(from);
        let question = Query::Slice(nsid, command.clone());
        let reply = pool.request(storaged, question).await;
        let Reply { result, data } = reply.map_err(|fault| match fault {
            OneShotError::Lost(_) => format!("{} {}", storaged.address, pool.explain(fault)),
            OneShotError::Refused(Status::INVALID_OPCODE) => {
                format!(
                    "the storaged at {} runs an earlier release",
                    storaged.address
                )
            }
            OneShotError::Refused(_) => format!("{nsid} {}", pool.explain(fault)),
        })?;
        let answer = command.decode_response(result, &data).ok();
        let (part, next) = match answer.and_then(|answer| query.part(answer)) {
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
