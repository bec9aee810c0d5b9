//! What a job gets of its node.

mod cpus;
mod devices;
mod folders;
mod gpu_doctor;
mod gpus;
mod image_files;
mod images;
mod limits;
mod nested;
mod shortage;
mod stock_linux;
