//! Owner tokens, attempt IDs, tickets and holder names.

mod attempt_ids;
mod chosen_owner;
mod extend_by_key;
mod forget_and_close;
mod guard_table;
mod holder_names;
mod release_by_owner;
mod renew_by_adoption;
mod renew_by_key;
mod several_guards;
mod shared_owner;
mod tickets;
