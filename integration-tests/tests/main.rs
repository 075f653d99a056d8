//! Integration tests that start real daemons. Build the workspace binaries first.
//!
//! Some tests run this executable again inside a VM.
#![allow(clippy::disallowed_methods)] // Test code.

mod api_server;
mod chaos;
mod clients;
mod cluster;
mod console;
mod controllers;
mod datastore;
mod dependencies;
mod ecosystem;
mod hosts;
mod network;
mod node;
mod scenarios;
mod systemd;
mod tutorial;
mod volumes;

use std::process::ExitCode;

use network::proxy_modes;
use node::{apparmor_selinux, cgroup2};

fn main() -> anyhow::Result<ExitCode> {
    match std::env::args().nth(1).as_deref() {
        Some(cgroup2::INSIDE) => return Ok(cgroup2::main()),
        Some(apparmor_selinux::INSIDE) => return Ok(apparmor_selinux::main()),
        Some(proxy_modes::INSIDE) => return Ok(proxy_modes::main()),
        Some(tutorial::INSIDE) => return Ok(tutorial::main()),
        _ => {}
    }

    // These are the areas of `deploy/test.sh --full AREA`.
    integration_tests::host::run(vec![
        ("api_server", api_server::trials()),
        ("chaos", chaos::trials()),
        ("clients", clients::trials()),
        ("cluster", cluster::trials()),
        ("console", console::trials()),
        ("controllers", controllers::trials()),
        ("datastore", datastore::trials()),
        ("dependencies", dependencies::trials()),
        ("ecosystem", ecosystem::trials()),
        ("hosts", hosts::trials()),
        ("network", network::trials()),
        ("node", node::trials()),
        ("scenarios", scenarios::trials()),
        ("systemd", systemd::trials()),
        ("tutorial", tutorial::trials()),
        ("volumes", volumes::trials()),
    ])
}
