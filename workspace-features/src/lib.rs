//! This crate has no code. Its manifest gives shared dependencies the same features in every build.
