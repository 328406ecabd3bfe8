//! `conveyor-raft pipelines`, `sidecars`, `groups` and `offsets`: what runs on Conveyor's fleet, and where it resumes.

mod apply;
mod changes;
mod differences;
mod drawing;
pub(crate) mod groups;
mod names;
pub(crate) mod offsets;
pub(crate) mod pipelines;
mod ports;
mod positions;
mod reads;
pub(crate) mod sidecars;
mod target;
mod view;
