//! Mutual TLS 1.3 for the data path, in user space.
//!
//! [`Secured`] wraps an [`App`](reactor::App) and gives it a [`Driver`](reactor::Driver) that implements
//! [`Op::Secure`](reactor::Op::Secure). After that op, a socket is in one of three modes:
//!
//! | mode | the peer | sends and receives |
//! |---|---|---|
//! | encrypted | has proved its identity | are encrypted and decrypted by the wrapper, with one copy each |
//! | clear | has proved its identity | go directly to the driver |
//! | plaintext | has not used TLS | go directly to the driver |
//!
//! rustls performs the handshake and derives all keys. The wrapper keeps every guarantee of the driver, with these
//! restrictions on a secured socket:
//!
//! * at most one receive is in flight;
//! * after an encrypted send has failed or was cancelled, all later sends fail;
//! * [`Driver::duplicate`](reactor::Driver::duplicate) fails while the wrapper holds keys or bytes of the socket.
//!
//! The wrapper takes no buffer from the app's arena. It needs one op and one timer in addition to those of the app, and
//! it reserves the token owner [`OWNER`]. It has no timer unless a handshake is in progress.
//! With [`Secured::encrypt_on`], worker threads encrypt its long sends.

mod budget;
mod connection;
mod credentials;
mod failure;
mod handshake;
mod input;
pub mod limits;
mod output;
mod pool;
mod record;
mod secured;
mod sockets;
mod token;

pub use credentials::{Counters, Credentials, Policy};
pub use secured::Secured;
pub use token::OWNER;

#[cfg(test)]
mod test;
