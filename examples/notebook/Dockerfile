# An image for a [[preset]] of gpunion.toml. It needs jupyter-lab in its PATH, /bin/sh and bash.
#
# gpunion starts JupyterLab as the student, so the image needs no user, port or command. PyTorch brings CUDA's libraries,
# and the node adds the driver.
FROM python:3.12-slim

RUN apt-get update && apt-get install --yes --no-install-recommends g++ git && rm -r /var/lib/apt/lists/*
RUN pip install --no-cache-dir jupyterlab ipywidgets matplotlib pandas scikit-learn torch torchvision

# JupyterLab asks no other site for news, and saves a new notebook without asking for a name.
COPY overrides.json /usr/local/share/jupyter/lab/settings/
