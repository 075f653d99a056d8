//! Properties of the controllers under any order of what users, nodes, time and they themselves do, also when they are killed in
//! the middle of a plan.
//!
//! For all of them: they write nothing invalid, they come to rest, and none has work left that it was not woken for. What else holds
//! is said by each [`property::Property`]. In half of the histories each decision is also checked for [`convergence`].
#![allow(clippy::unwrap_used)] // a test as a whole

mod convergence;
mod infrastructure;
mod property;
mod workloads;
mod world;
