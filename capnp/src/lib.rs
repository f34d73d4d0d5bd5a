//! The Cap'n Proto schemas of the control plane (`schema/`), their generated types, and the conversions between those
//! and the project's own types.
//!
//! A type gets its conversions from `#[derive(Wire)]`, with attributes on the fields that need special handling. See
//! [`ubs_capnp_derive`]. Decoding checks only the form of a message, such as unknown enum values or invalid addresses.
//! The receiver checks its meaning.

// The code that the derive generates refers to this crate by name.
extern crate self as ubs_capnp;

#[allow(
    clippy::all,
    clippy::unimplemented,
    clippy::allow_attributes_without_reason,
    clippy::too_many_lines,
    clippy::cast_possible_truncation,
    unreachable_pub,
    missing_debug_implementations,
    unsafe_code,
    reason = "made by capnpc"
)]
mod generated {
    pub mod control_capnp {
        // These schemas form one protocol, so the derive looks for all their messages here.
        pub use super::{
            faults_capnp::*, recovery_capnp::*, reports_capnp::*, security_capnp::*, views_capnp::*,
        };
        include!(concat!(env!("OUT_DIR"), "/control_capnp.rs"));
    }
    pub mod faults_capnp {
        include!(concat!(env!("OUT_DIR"), "/faults_capnp.rs"));
    }
    pub mod host_capnp {
        include!(concat!(env!("OUT_DIR"), "/host_capnp.rs"));
    }
    pub mod recovery_capnp {
        include!(concat!(env!("OUT_DIR"), "/recovery_capnp.rs"));
    }
    pub mod reports_capnp {
        include!(concat!(env!("OUT_DIR"), "/reports_capnp.rs"));
    }
    pub mod views_capnp {
        include!(concat!(env!("OUT_DIR"), "/views_capnp.rs"));
    }
    pub mod security_capnp {
        include!(concat!(env!("OUT_DIR"), "/security_capnp.rs"));
    }
}

mod basic_types;
pub mod wire;

pub use generated::{
    control_capnp, faults_capnp, host_capnp, recovery_capnp, reports_capnp, security_capnp,
    views_capnp,
};

pub use control_capnp::PROTOCOL;
pub use ubs_capnp_derive::Wire;
