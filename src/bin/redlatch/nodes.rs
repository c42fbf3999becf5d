//! The servers to lock on.

use std::time::Duration;

use redlatch::{
    LockManager, Node,
    internals::config::{NamedFile, urls, variable},
};

use crate::{
    access::Login,
    args::{Cli, Options, Task},
    failure::Failure,
};

/// A manager over one node, or over a quorum of several. It connects to nothing yet. The options have one URL a node then.
pub(crate) fn manager(cli: &mut Cli, login: &Login) -> Result<LockManager, Failure> {
    let options = &mut cli.options;
    let nodes = nodes(options)?.into_iter().map(|node| login.of(node));
    let builder = LockManager::quorum(nodes.collect::<Result<Vec<_>, _>>()?)
        .key_prefix(options.key_prefix.as_deref().unwrap_or_default())
        .node_timeout(options.node_timeout());
    let builder = match options.outage_patience {
        Some(patience) => builder.outage_patience(patience),
        None => builder,
    };
    let builder = match &cli.task {
        // Whether it is done must be remembered, as long as there is a lock for it.
        Task::Run(run) if run.once.is_some() => {
            builder.release_timeout(run.ttl().max(RELEASE_TIMEOUT))
        }
        _ => builder,
    };
    Ok(match options.restart_quarantine {
        // The TTL of a manager must not be longer, though every `run` has its own.
        Some(longest) => builder.restart_quarantine(longest).ttl(longest).build()?,
        None => builder.build()?,
    })
}

/// Where the URLs are written.
enum Place {
    File(String),
    Option,
    Variable,
}

/// The nodes, from the file if one is named. Errors say which URL they are about.
fn nodes(options: &mut Options) -> Result<Vec<Node>, Failure> {
    let (text, place) = match &options.nodes_file {
        Some(path) => {
            let text = NamedFile::new("--nodes-file", path.clone()).read()?;
            (text, Place::File(path.display().to_string()))
        }
        None if !options.nodes.is_empty() => (options.nodes.join(","), Place::Option),
        None => (variable(VARIABLE)?.unwrap_or_default(), Place::Variable),
    };
    let urls = urls(&text);
    if urls.is_empty() {
        return Err(Failure::Usage(nowhere(&place)));
    }
    let of = urls.len();
    let open = |(at, (line, url)): (usize, &(usize, String))| {
        let which = match &place {
            Place::File(file) => format!("{file}, line {line}: "),
            _ if of > 1 => format!("node {} of {of}: ", at + 1),
            _ => String::new(),
        };
        Node::open(url).map_err(|error| match place {
            Place::Variable => Failure::Usage(format!("{VARIABLE}: {which}{error}")),
            _ => Failure::Usage(format!("{which}{error}")),
        })
    };
    let nodes = urls.iter().enumerate().map(open).collect();
    options.nodes = urls.into_iter().map(|(_, url)| url).collect();
    nodes
}

/// That no server is named, and what to do.
fn nowhere(place: &Place) -> String {
    if let Place::File(file) = place {
        return format!(
            "there is no URL in {file}: write one a line, as in redis://127.0.0.1:6379"
        );
    }
    let mut text =
        "no Redis server is named: set REDLATCH_NODES or --nodes, as in redis://127.0.0.1:6379"
            .to_owned();
    if std::env::var_os("REDLATCH_KEY").is_some() {
        text.push_str(" (`redlatch run --hide-nodes` removes REDLATCH_NODES)");
    }
    text
}

const VARIABLE: &str = "REDLATCH_NODES";

/// How long a release may take at least.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
