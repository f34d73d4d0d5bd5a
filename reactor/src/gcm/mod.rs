//! AES-128-GCM (NIST SP 800-38D) from one buffer to another. It is in this crate because vector instructions need
//! unsafe code.
//!
//! The cipher and the authentication are separate passes. A sender can therefore encrypt a message from many buffers,
//! and a receiver can verify a message before it decrypts any of it. `reactor-tls` has the tests, which compare the
//! results with those of ring.

#[cfg(target_arch = "x86_64")]
mod x86;

#[cfg(not(target_arch = "x86_64"))]
pub use unsupported::Key;
#[cfg(target_arch = "x86_64")]
pub use x86::Key;

/// A key must never encrypt two messages with the same nonce.
pub type Nonce = [u8; 12];
pub type Tag = [u8; 16];

#[cfg(not(target_arch = "x86_64"))]
mod unsupported {
    use super::{Nonce, Tag};

    /// This architecture has no implementation, so no key can exist.
    #[derive(Debug)]
    pub struct Key(std::convert::Infallible);

    impl Key {
        pub fn new(_: &[u8; 16]) -> Option<Self> {
            None
        }

        pub fn apply_keystream(&self, _: &Nonce, _: usize, _: &[u8], _: &mut [u8]) {
            match self.0 {}
        }

        pub fn tag(&self, _: &Nonce, _: &[u8], _: &[u8]) -> Tag {
            match self.0 {}
        }

        pub fn verify(&self, _: &Nonce, _: &[u8], _: &[u8], _: &Tag) -> bool {
            match self.0 {}
        }
    }
}
