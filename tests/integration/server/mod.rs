//! Server errors, restarts, and what is sent to and stored on a server.

mod aof_replay;
mod command_counts;
mod duplicate_nodes;
mod errors;
mod foreign_values;
mod idle_process;
mod oom;
mod quarantine;
mod stored_format;
