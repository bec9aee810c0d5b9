//! Fetches what one daemon has logged about a job, for `gpun logs`.

use std::io;

use gpun_compat::audit::describe;
use gpun_core::{JobId, audit::Action};
use gpun_proto::{
    MESSAGE_MAX_BYTES,
    caller::Opening,
    log::job_log,
    pb::{JobLog, ShowJobLogRequest, node_answer::Answer, node_ask::Ask, show_job_log_request::Daemon},
    step::first_frame,
};
use tokio::time::timeout;

use super::{Error, measure::ANSWER_TIMEOUT, read::records::last_recorded_job, service::Service};
use crate::audit;

impl Service {
    pub(crate) async fn job_log(
        &self,
        ShowJobLogRequest { job_id, daemon }: ShowJobLogRequest,
    ) -> Result<JobLog, Error> {
        let state = self.view();
        let job = match state.job(JobId(job_id)).cloned() {
            None => last_recorded_job(&*self.store.mirror(), JobId(job_id))?,
            job => job,
        };
        let unknown = || Action::new("read logs", format!("job {job_id}"));
        audit::note(job.map_or_else(unknown, |job| describe::on_job("read logs", &job)));
        match daemon.ok_or_else(|| Error::Invalid("the request names no daemon".to_owned()))? {
            Daemon::Controller(number) => {
                self.log_of_controller(number, JobId(job_id)).await.map_err(|error| Error::NotFound(error.to_string()))
            }
            Daemon::Node(name) => {
                let node =
                    state.node_named(&name).ok_or_else(|| Error::NotFound("it has left the cluster".to_owned()))?;
                match self.ask_node(node, Ask::JobLog(job_id)).await {
                    Ok(Answer::JobLog(log)) => Ok(log),
                    Ok(_) => Err(Error::NotFound("it has answered another question".to_owned())),
                    // The caller would take a denial for one of her own rights.
                    Err(Error::Denied(why)) => Err(Error::NotFound(why)),
                    Err(error) => Err(error),
                }
            }
        }
    }

    async fn log_of_controller(&self, number: u64, job: JobId) -> io::Result<JobLog> {
        let status = self.store.status();
        if number == status.node_id {
            return job_log(job.0, None).await;
        }
        let other = status.members.iter().find(|other| other.member.node_id == number);
        let address = &other.ok_or_else(|| io::Error::other("it has left the cluster"))?.member.addr;
        let fetch = async {
            let mut stream = Opening::JobLog(job).dial(address, &self.keys.tls).await?;
            let explain = |error| format!("it may not log to a file ({error})");
            first_frame(&mut stream, MESSAGE_MAX_BYTES).await.map_err(|error| io::Error::other(explain(error)))
        };
        timeout(ANSWER_TIMEOUT, fetch).await?
    }
}
