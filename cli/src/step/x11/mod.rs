//! srun's side of `--x11`: connects the programs of a step to the user's display.
//!
//! The nodes get a cookie that is made for the step. srun connects to the display only for a program that presents it,
//! and puts the display's own cookie in its place, which therefore never reaches a node.

mod display;
mod setup;

use std::{
    collections::BTreeMap,
    io,
    os::fd::{AsFd, BorrowedFd},
};

use gpun_compat::x11::{INHERITED_VARIABLE, X11Nodes};
use gpun_proto::{
    pb::{StepLaunch, X11Message, to_step::Message as ToNode, x11_message::Event},
    x11::{CONNECTIONS_MAX, Cookie, Tunnel, message},
};

pub(crate) use self::display::UserDisplay;
use self::setup::{SetupVerdict, replace_cookie};
use super::link::Link;
use crate::{out::complain, random};

/// The exit status of srun and salloc if there is no display to forward to, as in Slurm.
pub(crate) const NO_DISPLAY_STATUS: u8 = 255;

/// The connections from one node.
struct NodeConnections {
    tunnel: Tunnel,
    /// The first bytes of the connections that have not presented a cookie yet.
    unchecked: BTreeMap<u32, Vec<u8>>,
}

/// The X11 connections of a step.
pub(crate) struct X11Forwarding {
    display: UserDisplay,
    step_cookie: Cookie,
    /// The nodes that have a display, by the index of their link.
    nodes: BTreeMap<usize, NodeConnections>,
    /// Only the first refusal is printed, because a program may try without end.
    has_reported_refusal: bool,
}

impl X11Forwarding {
    /// Adds a display to the launches of the chosen nodes.
    pub(super) fn start(chosen: X11Nodes, job: u32, launches: &mut [StepLaunch]) -> io::Result<Self> {
        let display = UserDisplay::find().map_err(io::Error::other)?;
        let step_cookie: Cookie = random::bytes()?;
        let mut nodes = BTreeMap::new();
        let count = launches.len();
        for (index, launch) in launches.iter_mut().enumerate() {
            let mut inherited = String::new();
            if chosen.includes(index, count) {
                launch.x11_cookie = step_cookie.to_vec();
                nodes.insert(index, NodeConnections { tunnel: Tunnel::new()?, unchecked: BTreeMap::new() });
                inherited = chosen.for_steps_of(job);
            }
            // An srun that a task starts forwards to that task's display, if it has one.
            for task in &mut launch.tasks {
                task.environment.push(format!("{INHERITED_VARIABLE}={inherited}").into_bytes());
            }
        }
        Ok(Self { display, step_cookie, nodes, has_reported_refusal: false })
    }

    /// Returns the descriptors that are readable when [`X11Forwarding::forward`] has work to do.
    pub(super) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.nodes.values().map(|node| node.tunnel.as_fd())
    }

    /// Passes on what waits for the display and for the node of a link.
    pub(super) fn forward(&mut self, index: usize, link: &mut Link) {
        let Some(node) = self.nodes.get_mut(&index) else { return };
        while let Some(message) = node.tunnel.next_message() {
            #[expect(clippy::let_underscore_must_use, reason = "a node that has gone is noticed when its link is read")]
            let _ = link.send(ToNode::X11(message));
        }
    }

    /// Closes the connections of a node whose tasks have ended, and with them their windows.
    pub(super) fn close_node(&mut self, index: usize) {
        self.nodes.remove(&index);
    }

    /// Handles a message from the node of a link.
    pub(super) fn receive(&mut self, index: usize, link: &mut Link, received: X11Message) {
        let Some(node) = self.nodes.get_mut(&index) else { return };
        let number = received.connection;
        let Err(why) = node.receive(received, &self.display, &self.step_cookie) else { return };
        #[expect(clippy::let_underscore_must_use, reason = "the next read reports a broken link")]
        let _ = link.send(ToNode::X11(message(number, Event::Closed(true))));
        if !std::mem::replace(&mut self.has_reported_refusal, true) {
            complain(&format!("srun: error: {}: an X11 connection was refused: {why}", link.node));
        }
    }
}

impl NodeConnections {
    /// Handles a message. The error says why its connection is refused.
    fn receive(&mut self, received: X11Message, display: &UserDisplay, step_cookie: &Cookie) -> Result<(), String> {
        let number = received.connection;
        if matches!(received.event, Some(Event::Opened(_))) {
            if self.unchecked.len() + self.tunnel.connection_count() >= CONNECTIONS_MAX {
                return Err(format!("a step may have {CONNECTIONS_MAX} on each node"));
            }
            self.unchecked.insert(number, Vec::new());
            return Ok(());
        }
        let Some(mut bytes) = self.unchecked.remove(&number) else {
            self.tunnel.receive(received);
            return Ok(());
        };
        // Any other event ends a connection that has not been admitted.
        let Some(Event::Data(more)) = received.event else { return Ok(()) };
        bytes.extend(more);
        match replace_cookie(&mut bytes, step_cookie, &display.cookie) {
            SetupVerdict::Incomplete => {
                self.unchecked.insert(number, bytes);
            }
            SetupVerdict::Refused => return Err("the program did not use the cookie in the step's XAUTHORITY".into()),
            SetupVerdict::Admitted => {
                let added = display.connect().and_then(|socket| self.tunnel.add(number, socket));
                added.map_err(|error| format!("cannot connect to your display: {error}"))?;
                self.tunnel.receive(message(number, Event::Data(bytes)));
            }
        }
        Ok(())
    }
}
