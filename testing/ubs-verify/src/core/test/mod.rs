mod journal;
mod property;
mod reference_model;
mod verdicts;
