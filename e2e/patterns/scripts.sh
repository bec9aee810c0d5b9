# What people's batch scripts and wrappers do, and what Slurm 24.11 answered: `#=` lines are its output, written by `record`.
# Each `#:` begins one, which runs in a folder of its own. `over JOB` waits, and prints state and exit code.

#: the output file has the name that was asked for
id=$(sbatch --parsable -J train -o '%x-%j.log' --wrap 'echo done')
over $id; ls | sed "s/$id/ID/"; cat train-$id.log
#= COMPLETED|0:0
#= train-ID.log
#= done

#: without a name it is slurm-ID.out, with standard error in it
id=$(sbatch --parsable --wrap 'echo out; echo err >&2; exit 3')
over $id; ls | sed "s/$id/ID/"; sort slurm-$id.out
#= FAILED|3:0
#= slurm-ID.out
#= err
#= out

#: tasks of an array read their line of a file
printf 'alpha\nbeta\ngamma\n' > params
id=$(sbatch --parsable -a 1-3 -o 'out-%a' --wrap 'sed -n "${SLURM_ARRAY_TASK_ID}p" params')
over $id; cat out-1 out-2 out-3
#= COMPLETED|0:0
#= alpha
#= beta
#= gamma

#: an array with a throttle never runs more at a time
id=$(sbatch --parsable -a 0-3%1 -o /dev/null --wrap 'mkdir lock || echo both >> twice; sleep 0.2; rmdir lock; echo x >> ran')
over $id; wc -l < ran; ls twice 2>/dev/null
#= COMPLETED|0:0
#= 4

#: files of array tasks are called after array and task
id=$(sbatch --parsable -a 5,7 --wrap 'echo $SLURM_ARRAY_JOB_ID $SLURM_ARRAY_TASK_ID $SLURM_ARRAY_TASK_COUNT $SLURM_ARRAY_TASK_MIN $SLURM_ARRAY_TASK_MAX')
over $id; for f in slurm-*; do echo "$f: $(cat $f)"; done | sed "s/$id/ID/g"
#= COMPLETED|0:0
#= slurm-ID_5.out: ID 5 2 5 7
#= slurm-ID_7.out: ID 7 2 5 7

#: a chain of jobs runs in its order
a=$(sbatch --parsable -o /dev/null --wrap 'sleep 0.5; echo prepare >> log')
b=$(sbatch --parsable -o /dev/null -d afterok:$a --wrap 'sleep 0.3; echo train >> log')
c=$(sbatch --parsable -o /dev/null -d afterok:$b --wrap 'echo evaluate >> log')
over $c; cat log
#= COMPLETED|0:0
#= prepare
#= train
#= evaluate

#: what depends on a job that failed never starts
a=$(sbatch --parsable -o /dev/null --wrap 'exit 2')
b=$(sbatch --parsable -o /dev/null -d afterok:$a --wrap 'echo ran > ran')
over $a; until squeue -h -j $b -o %r | grep -q Never; do sleep 0.2; done
squeue -h -j $b -o '%T %r'; scancel $b; over $b; ls
#= FAILED|2:0
#= PENDING DependencyNeverSatisfied
#= CANCELLED by 7001|0:0

#: a job cleans up after one that failed
a=$(sbatch --parsable -o /dev/null --wrap 'touch half; exit 1')
b=$(sbatch --parsable -o /dev/null -d afternotok:$a --wrap 'rm half')
over $b; ls
#= COMPLETED|0:0

#: the results of an array are put together
a=$(sbatch --parsable -a 1-4 -o /dev/null --wrap 'echo $((SLURM_ARRAY_TASK_ID * 10)) > part.$SLURM_ARRAY_TASK_ID')
b=$(sbatch --parsable -o /dev/null -d afterok:$a --wrap 'cat part.* | paste -sd+ | bc > sum 2>/dev/null || cat part.* | awk "{s+=\$1} END {print s}" > sum')
over $b; cat sum
#= COMPLETED|0:0
#= 100

#: each task of an array follows its own of another
a=$(sbatch --parsable -a 1-2 -o /dev/null --wrap 'echo a$SLURM_ARRAY_TASK_ID > a.$SLURM_ARRAY_TASK_ID')
b=$(sbatch --parsable -a 1-2 -d aftercorr:$a -o 'b.%a' --wrap 'cat a.$SLURM_ARRAY_TASK_ID')
over $b; cat b.1 b.2
#= COMPLETED|0:0
#= a1
#= a2

#: one job of a name at a time
for i in 1 2 3; do id=$(sbatch --parsable -J only -d singleton -o /dev/null --wrap 'mkdir lock || echo both >> twice; sleep 0.2; rmdir lock; echo x >> ran'); done
over $id; wc -l < ran; ls twice 2>/dev/null
#= COMPLETED|0:0
#= 3

#: a wrapper waits by sbatch --wait and goes by the exit code
sbatch --wait -o /dev/null --wrap 'exit 7' > /dev/null; echo $?
sbatch --wait -o /dev/null -a 0-2 --wrap 'exit $SLURM_ARRAY_TASK_ID' > /dev/null; echo $?
#= 7
#= 2

#: a wrapper polls squeue, then asks sacct
id=$(sbatch --parsable -o /dev/null --wrap 'sleep 1; exit 4')
while [ -n "$(squeue -h -j $id -o %i 2>/dev/null)" ]; do sleep 0.3; done
until sacct -n -X -P -j $id -o state,exitcode | grep -q :; do sleep 0.2; done
sacct -n -X -P -j $id -o state,exitcode
#= FAILED|4:0

#: a workflow engine lists its jobs with their states
sbatch -o /dev/null -J flow-a --wrap 'sleep 30' > /dev/null; sbatch -o /dev/null -H -J flow-b --wrap true > /dev/null
until squeue -h --me -n flow-a -t R -o %j | grep -q .; do sleep 0.2; done
squeue --noheader --me -n flow-a,flow-b -o '%j %t %r' -S j; scancel --me -n flow-a,flow-b
#= flow-a R None
#= flow-b PD JobHeldUser

#: several steps run side by side, each with a CPU of its own
cat > job <<'E'
#!/bin/bash
#SBATCH -n4 -o out
for i in 1 2 3 4; do srun -n1 --exact --mem=20 sh -c "sleep 0.5; echo step $i" & done
wait
E
id=$(sbatch --parsable --mem=100 job); over $id; sort out
#= COMPLETED|0:0
#= step 1
#= step 2
#= step 3
#= step 4

#: more steps than CPUs take turns
cat > job <<'E'
#!/bin/bash
#SBATCH -n2 -o out
seq 6 | xargs -P6 -I{} srun -Q -n1 --exact --mem=20 sh -c 'sleep 0.2; echo {}'
E
id=$(sbatch --parsable --mem=100 job); over $id; grep -v '^srun' out | sort
#= COMPLETED|0:0
#= 1
#= 2
#= 3
#= 4
#= 5
#= 6

#: ranks write with their numbers before each line
id=$(sbatch --parsable -n3 -o out --wrap 'srun -l sh -c "echo rank \$SLURM_PROCID of \$SLURM_NTASKS"'); over $id; sort out
#= COMPLETED|0:0
#= 0: rank 0 of 3
#= 1: rank 1 of 3
#= 2: rank 2 of 3

#: a script knows how much it was given
cat > job <<'E'
#!/bin/bash
#SBATCH --ntasks=2
#SBATCH --cpus-per-task=2
#SBATCH --mem-per-cpu=20
#SBATCH --time=00:05:00
#SBATCH --output=out
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
echo $SLURM_NTASKS $SLURM_CPUS_PER_TASK $OMP_NUM_THREADS $SLURM_MEM_PER_CPU $SLURM_JOB_NUM_NODES $SLURM_JOB_CPUS_PER_NODE $SLURM_TASKS_PER_NODE
srun sh -c 'echo $SLURM_PROCID $SLURM_CPUS_PER_TASK $SLURM_STEP_NUM_TASKS' | sort
E
id=$(sbatch --parsable job); over $id; cat out
#= COMPLETED|0:0
#= 2 2 2 20 1 4 2
#= 0 2 2
#= 1 2 2

#: a login shell finds srun
printf '#!/bin/bash -l\n#SBATCH -o out\nsrun echo from a step\n' > job
id=$(sbatch --parsable job); over $id; cat out
#= COMPLETED|0:0
#= from a step

#: a profile that resets PATH does no harm
printf '#!/bin/bash\n#SBATCH -o out\n. /etc/profile\nsrun echo from a step\nsqueue -h -j $SLURM_JOB_ID -o %%T\n' > job
id=$(sbatch --parsable job); over $id; cat out
#= COMPLETED|0:0
#= from a step
#= RUNNING

#: module is a function that the job inherits
module() { echo "module $*"; }; export -f module
printf '#!/bin/bash\n#SBATCH -o out\nmodule load cuda/12\n' > job
id=$(sbatch --parsable job); over $id; cat out
#= COMPLETED|0:0
#= module load cuda/12

#: an environment that was activated before stays so
mkdir -p env/bin; printf '#!/bin/sh\necho python of the environment\n' > env/bin/python-of-mine; chmod +x env/bin/python-of-mine
export PATH=$PWD/env/bin:$PATH CONDA_PREFIX=$PWD/env
id=$(sbatch --parsable -o out --wrap 'python-of-mine; basename $CONDA_PREFIX; srun python-of-mine'); over $id; cat out
#= COMPLETED|0:0
#= python of the environment
#= env
#= python of the environment

#: a script comes from a here document, with values filled in
rate=0.1
id=$(sbatch --parsable <<E
#!/bin/bash
#SBATCH --job-name=sweep-$rate --output=out
echo rate $rate in \$SLURM_JOB_NAME
E
); over $id; cat out
#= COMPLETED|0:0
#= rate 0.1 in sweep-0.1

#: a sweep hands values over by --export
for x in 1 2; do id=$(sbatch --parsable -o out.$x --export=ALL,X=$x,NAME=run$x --wrap 'echo $X $NAME $HOME_OF_ALL'); over $id; done
cat out.1 out.2
#= COMPLETED|0:0
#= COMPLETED|0:0
#= 1 run1
#= 2 run2

#: with --export=NONE nothing of the shell is left
export LEFT=over
id=$(sbatch --parsable --export=NONE -o out --wrap 'echo "[$LEFT]" ${PATH:+a path}'); over $id; cat out
#= COMPLETED|0:0
#= [] a path

#: arguments arrive as they were written
printf '#!/bin/bash\n#SBATCH -o out\nfor a in "$@"; do echo "[$a]"; done\n' > job
id=$(sbatch --parsable job 'a b' '*' '' '$HOME' "it's"); over $id; cat out
#= COMPLETED|0:0
#= [a b]
#= [*]
#= []
#= [$HOME]
#= [it's]

#: the first line says which program reads the script
printf '#!/usr/bin/env python3\n#SBATCH -o out\nimport os\nprint("python", os.environ["SLURM_JOB_NAME"])\n' > train.py
id=$(sbatch --parsable train.py); over $id; cat out
#= COMPLETED|0:0
#= python train.py

#: a job that is cancelled says so
id=$(sbatch --parsable -o out --wrap 'touch started; sleep 100'); until [ -e started ]; do sleep 0.2; done
scancel $id; over $id | sed "s/by $(id -u)/by me/"; grep -c CANCELLED out
#= CANCELLED by me|0:0
#= 1

#: a program has time to save its work when its job is cancelled
cat > job <<'E'
#!/bin/bash
#SBATCH -o /dev/null
srun bash -c 'trap "sleep 1; echo saved > saved; exit 0" TERM; touch up; while :; do sleep 0.1; done'
E
id=$(sbatch --parsable job); until [ -e up ]; do sleep 0.2; done; scancel $id; until [ -e saved ]; do sleep 0.2; done; cat saved
#= saved

#: a script that is killed shows by what
id=$(sbatch --parsable -o /dev/null --wrap 'kill -9 $$'); over $id
#= FAILED|0:9

#: a step that fails does not fail the job, unless the script does
id=$(sbatch --parsable -o out --wrap 'srun sh -c "exit 5"; echo code $?'); over $id; grep '^code' out
id=$(sbatch --parsable -o /dev/null --wrap 'set -e; srun sh -c "exit 5"; echo never'); over $id
sacct -n -P -j $id -o jobid,state,exitcode,derivedexitcode | sed "s/$id/ID/" | grep -v extern
#= COMPLETED|0:0
#= code 5
#= FAILED|5:0
#= ID|FAILED|5:0|5:0
#= ID.batch|FAILED|5:0|
#= ID.0|FAILED|5:0|

#: standard error has a file of its own
id=$(sbatch --parsable -J e -o '%x.out' -e '%x.err' --wrap 'echo o; echo e >&2'); over $id; cat e.out e.err
#= COMPLETED|0:0
#= o
#= e

#: the job runs where --chdir says
mkdir there; id=$(sbatch --parsable -D there -o out --wrap 'basename $PWD'); over $id; ls there; cat there/out
#= COMPLETED|0:0
#= out
#= there

#: standard input is a file
printf 'one\ntwo\n' > in; id=$(sbatch --parsable -i in -o out --wrap 'wc -l'); over $id; cat out
#= COMPLETED|0:0
#= 2

#: each task writes a file
id=$(sbatch --parsable -n2 -o /dev/null --wrap 'srun -o "task-%t" sh -c "echo \$SLURM_PROCID"'); over $id; cat task-0 task-1
#= COMPLETED|0:0
#= 0
#= 1

#: different programs in one step
printf '0 echo server\n1-2 echo worker %%o\n' > roles
id=$(sbatch --parsable -n3 -o out --wrap 'srun --multi-prog roles'); over $id; sort out
#= COMPLETED|0:0
#= server
#= worker 0
#= worker 1

#: a job on two nodes knows their names
cat > job <<'E'
#!/bin/bash
#SBATCH -N2 --ntasks-per-node=1 --mem=50 -o out
nodes=($(scontrol show hostnames $SLURM_JOB_NODELIST))
echo ${#nodes[@]} nodes
[ "${nodes[0]}" = "$SLURMD_NODENAME" ] && echo the script runs on the first
srun sh -c '[ $SLURMD_NODENAME = $(scontrol show hostnames | sed -n $((SLURM_NODEID + 1))p) ] && echo node $SLURM_NODEID' | sort
E
id=$(sbatch --parsable job); over $id; cat out
#= COMPLETED|0:0
#= 2 nodes
#= the script runs on the first
#= node 0
#= node 1

#: processes on several nodes find the first by its name
cat > job <<'E'
#!/bin/bash
#SBATCH -N2 --ntasks-per-node=1 --mem=50 -o out
export MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export MASTER_PORT=$((20000 + SLURM_JOB_ID % 10000))
srun python3 -c '
import os, socket, time
rank, at = int(os.environ["SLURM_PROCID"]), (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
if rank == 0:
    server = socket.create_server(("", at[1]))
    print("rank 0 heard", server.accept()[0].recv(100).decode(), flush=True)
else:
    for _ in range(100):
        try:
            socket.create_connection(at).sendall(b"rank 1")
            break
        except OSError:
            time.sleep(0.1)
'
E
id=$(sbatch --parsable job); over $id; cat out
#= COMPLETED|0:0
#= rank 0 heard rank 1

#: a notebook is reached on the node that squeue names
printf '#!/bin/bash\n#SBATCH -J notebook -o /dev/null --mem=50\nport=$((30000 + SLURM_JOB_ID %% 10000)); echo $port > port\nexec python3 -m http.server $port\n' > job
echo hello from the notebook > index.html
id=$(sbatch --parsable job); until [ -s port ]; do sleep 0.2; done
node=$(squeue -h -j $id -o %N)
for i in $(seq 50); do python3 -c "import sys, urllib.request as u; print(u.urlopen('http://$node:$(cat port)/index.html').read().decode(), end='')" 2>/dev/null && break; sleep 0.2; done
scancel $id
#= hello from the notebook

#: a GPU job sees its own GPU
id=$(sbatch --parsable --gres=gpu:1 --mem=50 -o out --wrap 'echo $CUDA_VISIBLE_DEVICES $SLURM_GPUS_ON_NODE; srun sh -c "echo \$CUDA_VISIBLE_DEVICES"'); over $id; cat out
#= COMPLETED|0:0
#= 0 1
#= 0

#: two programs at once, each with one GPU of the job
id=$(sbatch --parsable -n2 --gres=gpu:2 --mem=100 -o out --wrap 'for i in 1 2; do srun -n1 --exact --gres=gpu:1 --mem=20 sh -c "sleep 1; echo gpu \$SLURM_STEP_GPUS" & done; wait'); over $id
sed 's/gpu [0-9]*/gpu N/' out; sort -u out | wc -l
#= COMPLETED|0:0
#= gpu N
#= gpu N
#= 2

#: each task has one GPU
id=$(sbatch --parsable -N1 -n2 --gpus-per-task=1 --mem=50 -o out --wrap 'srun sh -c "echo \$SLURM_PROCID \$CUDA_VISIBLE_DEVICES"'); over $id; sort out | cut -d' ' -f1; cut -d' ' -f2 out | sort -u | wc -l
#= COMPLETED|0:0
#= 0
#= 1
#= 2

#: whoever wants the whole node has all its CPUs
id=$(sbatch --parsable --exclusive --mem=50 -o out --wrap '[ $SLURM_CPUS_ON_NODE = $(scontrol show node $SLURMD_NODENAME | grep -o "CPUTot=[0-9]*" | cut -d= -f2) ] && echo all'); over $id; cat out
#= COMPLETED|0:0
#= all

#: a job submits the next one
cat > job <<'E'
#!/bin/bash
#SBATCH --mem=50 -o /dev/null --open-mode=append
n=${1:-1}; echo part $n >> log
[ $n -lt 3 ] && sbatch --parsable job $((n + 1)) > next || touch all
E
sbatch job > /dev/null; until [ -e all ]; do sleep 0.2; done; cat log
#= part 1
#= part 2
#= part 3

#: a job is held, changed and let go
id=$(sbatch --parsable -H -o out --wrap 'echo $SLURM_JOB_NAME'); squeue -h -j $id -o '%t %r'
scontrol update jobid=$id name=renamed timelimit=5; scontrol release $id; over $id; cat out; sacct -n -X -P -j $id -o jobname,timelimit
#= PD JobHeldUser
#= COMPLETED|0:0
#= renamed
#= renamed|00:05:00

#: srun by itself asks for what it needs
srun -n2 --mem=50 -l sh -c 'echo $SLURM_NTASKS' | sort
#= 0: 2
#= 1: 2

#: an allocation for a command
salloc -Q -n2 --mem=50 sh -c 'srun hostname | wc -l; echo $SLURM_NTASKS $SLURM_JOB_NAME'
#= 2
#= 2 interactive

#: a job that traps its end cleans its scratch folder
printf '#!/bin/bash\n#SBATCH -o out\nwork=$(mktemp -d); trap "rm -r $work; echo clean" EXIT\ncd $work; echo data > x; cat x\n' > job
id=$(sbatch --parsable job); over $id; cat out
#= COMPLETED|0:0
#= data
#= clean

#: a comment and a name are found again
id=$(sbatch --parsable -J 'my run' --comment='a=1, b=2' -H --wrap true); squeue -h -j $id -o '%j|%k'; scontrol show job $id | grep -o 'Comment=.*[^ ]'; scancel $id
#= my run|a=1, b=2
#= Comment=a=1, b=2

#: work begins later
id=$(sbatch --parsable -b now+2 -o out --wrap 'date +%s'); before=$(date +%s); squeue -h -j $id -o '%t'; over $id; [ $(cat out) -ge $((before + 1)) ] && echo later
#= PD
#= COMPLETED|0:0
#= later

#: training starts again after its warning
cat > train <<'E'
#!/bin/bash
#SBATCH --time=1 --signal=B:USR1@50 --requeue --open-mode=append --output=log
save() { echo "saved in run ${SLURM_RESTART_COUNT:-0}"; scontrol requeue $SLURM_JOB_ID; exit 0; }
trap save USR1
[ "${SLURM_RESTART_COUNT:-0}" = 0 ] || { echo "went on in run $SLURM_RESTART_COUNT"; exit 0; }
sleep 300 & wait
E
id=$(sbatch --parsable train); until grep -q 'went on' log 2>/dev/null; do sleep 0.5; done; over $id; grep -v slurmstepd log
#= COMPLETED|0:0
#= saved in run 0
#= went on in run 1
