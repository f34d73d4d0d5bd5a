//! The tokens of the ops and timers that the wrapper submits for itself.

use reactor::Token;

/// The [`Token::owner`] of the wrapper. An app must not use it.
pub const OWNER: u8 = u8::MAX;

/// The token of the wrapper's timer and doorbell, and of the op that requests another iteration of the event loop.
pub(crate) const WAKE_UP: Token = of_connection(u32::MAX);

/// Returns the token of the sends and receives of the connection in `slot`.
pub(crate) const fn of_connection(slot: u32) -> Token {
    Token {
        owner: OWNER,
        index: slot,
        value: 0,
    }
}
