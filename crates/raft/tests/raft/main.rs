//! The consensus core in simulated groups.

mod world;

mod checkers;
mod counters;
mod group;
mod injected_bugs;
mod long_messages;
mod paper;
mod properties;
mod quiesce;
mod scripts;
mod walk;
