//! Fault injection: applies a random sequence of network, server and process faults.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::{
    network::Conn,
    plan::Kind,
    process,
    server::Server,
    world::{Sim, World},
};

pub(super) const ONE_HOUR_MS: u64 = 3_600_000;

pub(super) struct Chaos {
    world: Arc<World>,
    has_killed: bool,
    /// The number of workers started after suspends, used to number them.
    extra_workers: usize,
}

impl Chaos {
    pub(super) const fn new(world: Arc<World>) -> Self {
        Self { world, has_killed: false, extra_workers: 0 }
    }

    /// Injects faults for a while, then restarts or resumes all servers and all processes that were not killed.
    pub(super) async fn run(mut self) {
        let sim = self.world.sim.clone();
        let steps = sim.rng.range(2..16);
        let max_interval = *sim.rng.pick(&[60, 250, 800]);
        for _ in 0..steps {
            sleep(sim.rng.millis(0..max_interval)).await;
            if sim.plan.kind == Kind::Restarts && sim.rng.chance(20) {
                self.crash_all_after_acquire(&sim).await;
            }
            self.inject_fault(&sim);
        }
        sleep(sim.rng.millis(0..500)).await;
        for server in &self.world.servers {
            server.start();
            server.set_hung(false);
        }
        self.world.clients.iter().for_each(|client| client.process.resume());
    }

    fn inject_fault(&mut self, sim: &Arc<Sim>) {
        if !sim.plan.kind.has_steady_clocks() && sim.rng.chance(40) {
            return self.set_clock(sim);
        }
        match sim.rng.range(0..17) {
            0 | 1 => self.disconnect(sim),
            2 | 3 => self.blackhole(sim),
            4 | 5 => self.stall(sim),
            6 | 7 => self.hang(sim),
            8 => self.crash(sim),
            9 | 10 if !sim.plan.kind.is_durable() => self.crash(sim),
            9..=11 => self.pause(sim),
            12 => self.replace_manager(sim),
            13 => self.flush_scripts(sim),
            14 => self.suspend(sim),
            15 => self.blackhole_all(sim),
            _ => self.kill(sim),
        }
    }

    /// Makes a server's wall clock jump to within an hour of its initial offset, in either direction.
    fn set_clock(&self, sim: &Sim) {
        let server = sim.rng.pick(&self.world.servers);
        let offset = sim.rng.millis(0..2 * ONE_HOUR_MS);
        sim.trace.log(&server.name, format!("sets its clock to be {offset:?} ahead"));
        server.set_clock(offset);
    }

    fn conn(&self, sim: &Sim) -> Option<(String, Arc<Conn>)> {
        let server = sim.rng.pick(&self.world.servers);
        let conns = server.conns();
        (!conns.is_empty()).then(|| (server.name.clone(), sim.rng.pick(&conns).clone()))
    }

    fn disconnect(&self, sim: &Sim) {
        let Some((server, conn)) = self.conn(sim) else { return };
        let delivered = sim.rng.index(conn.in_flight() + 1);
        sim.trace.log(server, format!("{conn} breaks after delivering {delivered} commands"));
        conn.disconnect(delivered);
    }

    fn blackhole(&self, sim: &Sim) {
        let Some((server, conn)) = self.conn(sim) else { return };
        let (requests, replies) = *sim.rng.pick(&[(true, true), (true, false), (false, true)]);
        let message = format!("{conn} drops requests: {requests}, replies: {replies}");
        sim.trace.log(server, message);
        conn.blackhole(requests, replies);
    }

    /// Silently drops all traffic on a server's existing connections, like a firewall that has lost its state.
    fn blackhole_all(&self, sim: &Sim) {
        let server = sim.rng.pick(&self.world.servers);
        sim.trace.log(&server.name, "all connections drop their traffic");
        server.conns().iter().for_each(|conn| conn.blackhole(true, true));
    }

    fn stall(&self, sim: &Sim) {
        let Some((server, conn)) = self.conn(sim) else { return };
        let duration = sim.rng.millis(50..4_000);
        sim.trace.log(server, format!("{conn} stalls for {duration:?}"));
        conn.stall(duration);
    }

    fn hang(&self, sim: &Sim) {
        let server = sim.rng.pick(&self.world.servers).clone();
        let duration = sim.rng.millis(50..3_000);
        sim.trace.log(&server.name, format!("hangs for {duration:?}"));
        server.set_hung(true);
        let trace = sim.trace.clone();
        tokio::spawn(async move {
            sleep(duration).await;
            trace.log(&server.name, "resumes");
            server.set_hung(false);
        });
    }

    fn crash(&self, sim: &Sim) {
        Self::crash_one(sim, sim.rng.pick(&self.world.servers));
    }

    /// Crashes all nodes at once, right after the next acquire or after 600 ms.
    async fn crash_all_after_acquire(&self, sim: &Sim) {
        let acquisitions = || sim.plan.keys.iter().map(|key| sim.oracle.acquisitions(key));
        let before: usize = acquisitions().sum();
        for _ in 0..60 {
            if acquisitions().sum::<usize>() > before {
                break;
            }
            sleep(Duration::from_millis(10)).await;
        }
        self.world.servers.iter().for_each(|server| Self::crash_one(sim, server));
    }

    fn crash_one(sim: &Sim, server: &Arc<Server>) {
        let server = server.clone();
        let max_downtime = *sim.rng.pick(&[50, 1_500]);
        let duration = sim.rng.millis(0..max_downtime);
        let amnesia = !sim.plan.kind.is_durable() && sim.rng.chance(70);
        let how = if amnesia { "and loses its data" } else { "and keeps its data" };
        sim.trace.log(&server.name, format!("crashes for {duration:?} {how}"));
        server.crash(amnesia);
        let trace = sim.trace.clone();
        tokio::spawn(async move {
            sleep(duration).await;
            trace.log(&server.name, "starts");
            server.start();
        });
    }

    fn pause(&self, sim: &Sim) {
        let process = sim.rng.pick(&self.world.clients).process.clone();
        let duration = sim.rng.millis(20..2_500);
        sim.trace.log(&process.name, format!("pauses for {duration:?}"));
        process.pause();
        let trace = sim.trace.clone();
        tokio::spawn(async move {
            sleep(duration).await;
            trace.log(&process.name, "resumes");
            process.resume();
        });
    }

    /// Replaces a client's manager and drops or closes the old one. Sometimes steps the client's wall clock instead.
    fn replace_manager(&self, sim: &Sim) {
        let client = sim.rng.pick(&self.world.clients).clone();
        let process = client.process.clone();
        if sim.rng.chance(30) {
            let skew = sim.rng.range(0..sim.plan.skew + 1);
            sim.trace.log(&process.name, format!("sets its wall clock skew to {skew} us"));
            return process.step_wall_clock(skew);
        }
        let manager = client.replace_manager();
        if sim.rng.chance(50) {
            sim.trace.log(&process.name, "drops its manager");
            return process.enter(|| drop(manager));
        }
        sim.trace.log(&process.name, "closes its manager");
        let trace = sim.trace.clone();
        tokio::spawn(process.clone().run(async move {
            let open_claims = manager.close().await;
            trace.log(&process.name, format!("closed its manager, {open_claims} claims left"));
        }));
    }

    fn flush_scripts(&self, sim: &Sim) {
        let server = sim.rng.pick(&self.world.servers);
        sim.trace.log(&server.name, "flushes its script cache");
        server.flush_scripts();
    }

    /// Suspends all client machines. On wake-up, a new worker in each process immediately competes for the locks.
    fn suspend(&mut self, sim: &Sim) {
        if !sim.plan.suspends {
            return;
        }
        let duration = sim.rng.millis(100..3_000);
        sim.trace.log("machines", format!("suspend for {duration:?}"));
        process::suspend(Some(duration));
        for (client, index) in self.world.clients.iter().zip(0..) {
            client.process.on_suspend();
            self.extra_workers += 1;
            let number = sim.plan.workers + self.extra_workers;
            sim.spawn(client.process.run(self.world.worker(index, number).run_single_round()));
        }
    }

    /// Kills a process, at most once per schedule. Its connections break after delivering the commands in transit.
    fn kill(&mut self, sim: &Sim) {
        if std::mem::replace(&mut self.has_killed, true) {
            return;
        }
        let process = sim.rng.pick(&self.world.clients).process.clone();
        sim.trace.log(&process.name, "dies");
        process.kill();
        for conn in self.world.servers.iter().flat_map(|server| server.conns()) {
            if conn.process.as_ref().is_some_and(|other| Arc::ptr_eq(other, &process)) {
                conn.disconnect(conn.in_flight());
            }
        }
    }
}
