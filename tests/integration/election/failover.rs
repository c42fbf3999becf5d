//! Failover between processes: the leader is killed, paused or cut off from the servers.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the child processes report their state to the test through their output"
)]

use std::{
    env,
    ops::ControlFlow,
    process::Stdio,
    sync::{Arc, Mutex},
};

use redlatch::{FencingToken, Leader, LeaderWatch, LockGuard, LockManager};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::{Instant, sleep, timeout},
};

use crate::support::{Fixture, Proxy, eventually, millis, on_servers, secs};

on_servers!(partitioned_paused_or_killed_leader_is_replaced);

/// The fault that is injected into the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    CutOff,
    Paused,
    Killed,
}

async fn partitioned_paused_or_killed_leader_is_replaced(fixture: Fixture) {
    let members: Vec<_> = ["a", "b", "c"].map(|name| Member::start(&fixture, name)).into();
    let mut watch = fixture.manager().election("e").ttl(TTL).observe();
    let mut terms = Vec::new();
    let mut leader = next(&mut watch, &members, &mut terms, None).await;
    for fault in [Fault::CutOff, Fault::Paused, Fault::Killed] {
        let old = leader;
        let member = members.iter().find(|member| Some(member.name) == old.name()).unwrap();
        let began = Instant::now();
        member.inject(fault);
        leader = next(&mut watch, &members, &mut terms, old.name()).await;
        eprintln!("{fault:?}: another leads after {:?} at a TTL of {TTL:?}", began.elapsed());
        if fault == Fault::Paused {
            member.signal(Signal::CONT);
        }
        if fault != Fault::Killed {
            // A leader that is cut off must stop before the network is restored.
            member.wait_for_line("ended", old.term()).await;
        }
        member.proxies.iter().for_each(Proxy::heal);
    }
    assert!(terms.is_sorted_by(|one, next| one < next), "terms must strictly increase: {terms:?}");
    let late = members.iter().find(|member| member.has_printed("late"));
    assert!(late.is_none(), "worked after the end of its term");
}

/// Waits until the watch reports a member other than `old`, and that member has begun the reported term. Appends every
/// reported term to `terms`. On a quorum, the watch may first report a candidate that never leads.
async fn next(
    watch: &mut LeaderWatch,
    members: &[Member],
    terms: &mut Vec<FencingToken>,
    old: Option<&str>,
) -> Leader {
    let has_begun = |leader: Leader| {
        let line = format!("began {}\n", leader.term());
        let member = members.iter().find(|member| Some(member.name) == leader.name());
        leader.name() != old && member.is_some_and(|member| member.has_printed(&line))
    };
    eventually("the reported leader has begun its term", async || {
        if let Ok(change) = timeout(millis(20), watch.changed()).await {
            terms.extend(change.unwrap().map(|leader| leader.term()));
        }
        watch.current().is_some_and(has_begun)
    })
    .await;
    watch.current().unwrap()
}

/// A candidate process, with its own proxies in front of the servers.
struct Member {
    name: &'static str,
    process: Child,
    proxies: Vec<Proxy>,
    output: Arc<Mutex<String>>,
}

impl Member {
    fn start(fixture: &Fixture, name: &'static str) -> Self {
        let proxies: Vec<_> = fixture.servers().iter().map(Proxy::start).collect();
        let nodes: Vec<_> = proxies.iter().map(Proxy::url).collect();
        let mut command = Command::new(env::current_exe().unwrap());
        command.args([
            "--exact",
            "election::failover::candidate_process",
            "--ignored",
            "--nocapture",
        ]);
        command.env(NODES, nodes.join(",")).env(NAME, name);
        let mut process = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let output = Arc::<Mutex<String>>::default();
        let sink = Arc::clone(&output);
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                sink.lock().unwrap().extend([&*line, "\n"]);
            }
        });
        Self { name, process, proxies, output }
    }

    fn inject(&self, fault: Fault) {
        match fault {
            Fault::CutOff => self.proxies.iter().for_each(|proxy| {
                proxy.drop_requests();
                proxy.drop_replies();
            }),
            Fault::Paused => self.signal(Signal::STOP),
            Fault::Killed => self.signal(Signal::KILL),
        }
    }

    fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.process.id().unwrap()).unwrap();
        kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
    }

    fn has_printed(&self, text: &str) -> bool {
        self.output.lock().unwrap().contains(text)
    }

    async fn wait_for_line(&self, text: &str, term: FencingToken) {
        let text = format!("{text} {term}\n");
        eventually(&text, async || self.has_printed(&text)).await;
    }
}

/// The body of a candidate process. It exits when the parent closes its stdout, because `println!` then panics.
#[tokio::test]
#[ignore = "started as a child process by the failover test"]
async fn candidate_process() {
    let (Ok(nodes), Ok(name)) = (env::var(NODES), env::var(NAME)) else { return };
    let manager = LockManager::quorum(nodes.split(',')).build().unwrap();
    let election = manager.election("e").ttl(TTL).holder(name);
    let lead = election.lead(async |guard: &LockGuard| -> ControlFlow<()> {
        let term = guard.fencing_token();
        let _end = PrintOnDrop(term);
        println!("\nbegan {term}");
        let mut was_valid = true;
        loop {
            // The term may end during one iteration, but no further iteration may start.
            if !was_valid {
                println!("late {term}");
            }
            was_valid = guard.is_valid();
            println!("leads");
            sleep(millis(20)).await;
        }
    });
    lead.await.unwrap();
}

struct PrintOnDrop(FencingToken);

impl Drop for PrintOnDrop {
    fn drop(&mut self) {
        println!("ended {}", self.0);
    }
}

const TTL: std::time::Duration = secs(3);
const NODES: &str = "REDLATCH_TEST_MEMBER_NODES";
const NAME: &str = "REDLATCH_TEST_MEMBER_NAME";
