//! The verifier's rules. They do no IO and read no clock: time is the order in which the caller reports events.

mod block;
pub mod compare;
pub mod history;
pub mod journal;
pub mod oracle;
pub mod record;
pub mod stamp;
#[cfg(test)]
mod test;
pub mod verdict;
