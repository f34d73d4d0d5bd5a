//! Identifies the kind of op or timer of the target that has completed.

use reactor::Token;

/// The kind of op or timer that a completion belongs to, stored in `Token::value`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Receive,
    Send,
    Close,
    Accept,
    Listener,
    Deadline,
    RetryAccept,
    ReclaimStaging,
    NextIteration,
    Secure,
}

impl Purpose {
    const ALL: [Self; 10] = [
        Self::Receive,
        Self::Send,
        Self::Close,
        Self::Accept,
        Self::Listener,
        Self::Deadline,
        Self::RetryAccept,
        Self::ReclaimStaging,
        Self::NextIteration,
        Self::Secure,
    ];

    pub(super) fn of(token: Token) -> Self {
        let index = usize::try_from(token.value).expect("small");
        Self::ALL[index]
    }
}
