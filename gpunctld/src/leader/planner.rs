//! The thread that plans. It is not among the runtime's threads for blocking work: whatever clients ask may keep those busy.

use std::{
    io,
    sync::mpsc::{self, Sender},
};

type Work = Box<dyn FnOnce() + Send>;

/// Does one plan after the other. Its thread is started by the first, and ends when this is dropped and the last is done.
#[derive(Default)]
pub struct Planner(Option<Sender<Work>>);

impl Planner {
    /// Hands over a plan to make. It is dropped undone if an earlier one has panicked.
    pub fn run(&mut self, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let queue = match &self.0 {
            Some(queue) => queue,
            None => {
                let (queue, all) = mpsc::channel::<Work>();
                let thread = std::thread::Builder::new().name("planner".to_owned());
                thread.spawn(move || all.into_iter().for_each(|work| work()))?;
                self.0.insert(queue)
            }
        };
        queue.send(Box::new(work)).map_err(|_| io::Error::other("its thread has ended"))
    }
}
