//! Tests of the verifier's core, which decides whether the data that a device returns is correct.

mod journal;
mod property;
mod reference_model;
mod verdicts;
