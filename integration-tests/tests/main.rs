//! Tests that start real daemons, each by its name; `ironclad`'s programs have to be built before.
//!
//! Some of them start this program again inside a virtual machine.
#![allow(clippy::disallowed_methods)] // tests as a whole

mod apart;
mod api_servers;
mod automation;
mod cgroup2;
mod claims;
mod confined;
mod converge;
mod data_dir;
mod faults;
mod foreign;
mod helm;
mod install;
mod kills;
mod kubectl;
mod lab_compose;
mod large_objects;
mod machines;
mod membership;
mod modes;
mod node_credentials;
mod order;
mod pods;
mod policies;
mod proxied;
mod purge;
mod reserve;
mod restart;
mod runtimes;
mod services;
mod sets;
mod storage;
mod store_agrees;
mod store_chaos;
mod store_cluster;
mod store_for_kubernetes;
mod store_import;
mod store_pages;
mod store_repair;
mod stories;
mod streaming;
mod subcommands;
mod tenant_limits;
mod unreliable;
mod workloads;

use std::process::ExitCode;

fn main() -> ExitCode {
    match std::env::args().nth(1).as_deref() {
        Some(cgroup2::INSIDE) => return cgroup2::main(),
        Some(confined::INSIDE) => return confined::main(),
        Some(modes::INSIDE) => return modes::main(),
        Some(install::BOOT) => return install::main(),
        _ => {}
    }
    let trials = [
        apart::trials(),
        api_servers::trials(),
        automation::trials(),
        cgroup2::trials(),
        claims::trials(),
        confined::trials(),
        converge::trials(),
        data_dir::trials(),
        faults::trials(),
        foreign::trials(),
        helm::trials(),
        install::trials(),
        kills::trials(),
        kubectl::trials(),
        lab_compose::trials(),
        large_objects::trials(),
        machines::trials(),
        membership::trials(),
        modes::trials(),
        node_credentials::trials(),
        order::trials(),
        pods::trials(),
        policies::trials(),
        proxied::trials(),
        purge::trials(),
        reserve::trials(),
        restart::trials(),
        runtimes::trials(),
        services::trials(),
        sets::trials(),
        storage::trials(),
        store_agrees::trials(),
        store_chaos::trials(),
        store_cluster::trials(),
        store_for_kubernetes::trials(),
        store_import::trials(),
        store_pages::trials(),
        store_repair::trials(),
        stories::trials(),
        streaming::trials(),
        subcommands::trials(),
        tenant_limits::trials(),
        unreliable::trials(),
        workloads::trials(),
    ];
    integration_tests::machine::run(trials.into_iter().flatten().collect())
}
