//! Remembers the join tokens that this process has made for other members, so that each works only once.

use control_state::{ClientId, Refusal, RefusalCode};
use std::cell::RefCell;
use std::collections::BTreeMap;
use trust::Claims;
use uuid::Uuid;

/// The number of tokens for members that a member remembers.
const MEMBER_TOKENS_MAX: usize = 64;

/// The tokens for members that this process has made, by ID. Such a token is valid only here. It can therefore be used
/// only once, even while the members have no leader or no cluster.
#[derive(Debug, Default)]
pub(super) struct MemberTokens(RefCell<BTreeMap<Uuid, MemberToken>>);

#[derive(Debug)]
struct MemberToken {
    expires_at: u64,
    used_by: Option<ClientId>,
}

impl MemberTokens {
    pub(super) fn add(&self, claims: &Claims) -> Result<(), Refusal> {
        let mut tokens = self.0.borrow_mut();
        tokens.retain(|_, token| token.expires_at > claims.issued_unix_ms / 1_000);
        if tokens.len() >= MEMBER_TOKENS_MAX {
            return Err(Refusal::new(
                RefusalCode::Limit,
                format!("{MEMBER_TOKENS_MAX} tokens for members have not expired yet"),
                "use one of them, or wait 10 minutes",
            ));
        }
        let (expires_at, used_by) = (claims.expires_at, None);
        tokens.insert(
            claims.id,
            MemberToken {
                expires_at,
                used_by,
            },
        );
        Ok(())
    }

    /// Returns false if the token is unknown, or another client has used it.
    pub(super) fn redeem(&self, id: Uuid, client: ClientId) -> bool {
        let mut tokens = self.0.borrow_mut();
        tokens
            .get_mut(&id)
            .is_some_and(|token| *token.used_by.get_or_insert(client) == client)
    }
}
