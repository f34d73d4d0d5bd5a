//! Parses user input from command lines and configuration files, so that every program reads addresses, sizes and TOML
//! files in the same way.

mod address;
mod file;
pub mod size;

pub use address::Address;
pub use file::{FileError, read_toml};

use workspace_features as _;
