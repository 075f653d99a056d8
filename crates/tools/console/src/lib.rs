//! The web console that `ironclad ui` serves. It is an API client with the user's credentials.
//!
//! The browser loads a static shell, and opens a WebSocket for the URL that it shows. The console
//! renders that page as HTML, and renders it again whenever a watch that the page read delivers a
//! change. Objects stay in this process, so the browser's work does not grow with the cluster.
//!
//! - `server`, `security`, `assets`: the HTTP endpoints, their checks and the embedded files.
//! - `live`, `logs`: the WebSocket of one page, and the container logs that it carries.
//! - `shell`, `search`: the terminal's WebSocket, and the search of the "Go to" dialog.
//! - `cluster`, `host`: watches, polled data and port forwards, shared by all pages.
//! - `frame`: one rendering pass, which records what it reads.
//! - `object`, `health`, `topology`, `references`, `secrets`, `certificate`: pure functions of
//!   cluster objects.
//! - `route`, `pages`, `widgets`: URLs and HTML.
//! - `actions`, `fixes`: the dialogs that change the cluster, and those that findings suggest.

mod actions;
mod assets;
mod certificate;
mod cluster;
mod fixes;
mod frame;
mod health;
mod host;
mod live;
mod logs;
mod object;
mod pages;
mod problems;
mod references;
mod route;
mod search;
mod secrets;
mod security;
mod server;
mod shell;
mod topology;
mod websocket;
mod widgets;

pub use cluster::Connection;
pub use host::{Host, HostBackup, HostBackups, HostCertificate, HostError};
pub use server::{Console, ServeError};
