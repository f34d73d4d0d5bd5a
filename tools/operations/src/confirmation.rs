//! The explicit consent that an operation needs before it destroys data.

use crate::Failure;

#[derive(Clone, Copy, Debug)]
pub struct Confirmation {
    pub is_given: bool,
    /// How the operator gives it in this interface, such as `add --yes`.
    pub remedy: &'static str,
}

impl Confirmation {
    pub const fn of_flag(yes: bool) -> Self {
        Self {
            is_given: yes,
            remedy: "add --yes",
        }
    }

    /// Refuses the operation unless it is confirmed, and states its consequence.
    pub(crate) fn require(self, consequence: &str) -> Result<(), Failure> {
        if self.is_given {
            return Ok(());
        }
        Err(Failure::Unsafe(format!(
            "{consequence}; {} to confirm",
            self.remedy
        )))
    }
}
