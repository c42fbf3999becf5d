//! Connecting, authentication, pipelining and reconnecting.

mod acl;
mod auth;
mod bad_node;
mod closed;
mod demoted_master;
mod diagnosis;
mod half_open;
mod health_check;
mod lost_login;
#[cfg(target_os = "linux")]
mod namespace;
mod nodes;
#[cfg(target_os = "linux")]
mod partition;
mod pipelining;
mod reconnect;
mod recovery;
mod reply_matching;
mod resource_limits;
mod slow_connect;
