//! Tests that run on any host, without root. They share one binary to save link time.
//!
//! Tests with prerequisites belong in the `daemons` binary, which can report them as ignored.

mod api;
mod docs;
mod fuzz;
mod scripts;
mod tidy;
