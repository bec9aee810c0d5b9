-- The rules of an invented site. e2e/tests/filter.rs compares their results with Slurm's, and
-- `cargo xtask compare --filter` measures what they cost.

local SHORT_MINUTES = 60
local DEFAULT_MINUTES = 15
local GPUS_MAX = 2
local MIB_PER_CPU_MAX = 4000
local SWEEP_NICE = 50
local RETIRED_FEATURES = { k80 = "gpu", skylake = "cpu" }

local function split(list, separators)
    local words = {}
    for word in string.gmatch(list or "", "[^" .. separators .. "]+") do
        table.insert(words, word)
    end
    return words
end

local function count_gpus(job)
    local count = 0
    for _, field in ipairs({ "tres_per_node", "tres_per_job", "tres_per_task" }) do
        for _, item in ipairs(split(job[field], ",")) do
            if item:match("^gres[/:]gpu") then
                count = count + (tonumber(item:match("[:=](%d+)$")) or 1)
            end
        end
    end
    return count
end

-- Returns the partition with the shortest limit that is long enough.
local function partition_for(minutes, partitions)
    local best
    for _, partition in pairs(partitions) do
        local is_candidate = partition.flag_default == 1 or partition.name == "long"
        if is_candidate and partition.max_time >= minutes and (not best or partition.max_time < best.max_time) then
            best = partition
        end
    end
    return best and best.name
end

local function replace_retired_features(job)
    if job.features == nil then
        return
    end
    job.features = job.features:gsub("%w+", function(feature)
        if RETIRED_FEATURES[feature] then
            slurm.log_user("%s is retired: using %s", feature, RETIRED_FEATURES[feature])
        end
        return RETIRED_FEATURES[feature]
    end)
end

function slurm_job_submit(job, partitions, uid)
    if uid == 0 then
        return slurm.SUCCESS
    end
    -- Only the first component of a heterogeneous job has the script.
    local is_later_component = job.het_job_offset ~= slurm.NO_VAL and job.het_job_offset > 0
    local is_interactive = job.script == nil and not is_later_component
    if job.time_limit == slurm.NO_VAL then
        job.time_limit = DEFAULT_MINUTES
    elseif is_interactive and job.time_limit > SHORT_MINUTES then
        slurm.log_user("interactive jobs get at most %d minutes", SHORT_MINUTES)
        return slurm.ESLURM_INVALID_TIME_LIMIT
    end
    if job.partition == nil then
        local partition = partition_for(job.time_limit, partitions)
        if partition == nil then
            slurm.log_user("no partition is long enough")
            return slurm.ERROR
        end
        job.partition = partition
    end

    local gpus = count_gpus(job)
    if gpus > GPUS_MAX then
        slurm.log_user("%d GPUs are too many", gpus)
        slurm.log_user("the limit is %d", GPUS_MAX)
        return slurm.ESLURM_INVALID_GRES
    elseif gpus > 0 then
        job.admin_comment = "gpus:" .. gpus
    elseif job.script and job.script:find("nvidia-smi", 1, true) then
        job.gres = "gres/gpu:1"
    end
    replace_retired_features(job)

    if job.min_mem_per_cpu ~= nil and job.min_mem_per_cpu > MIB_PER_CPU_MAX then
        job.min_mem_per_cpu = MIB_PER_CPU_MAX
    elseif job.min_mem_per_node == 0 and job.shared ~= 0 then
        slurm.log_user("--mem=0 needs --exclusive")
        return slurm.ESLURM_ACCESS_DENIED
    end
    if job.array_inx ~= nil then
        job.nice = job.nice == slurm.NO_VAL and 0x80000000 + SWEEP_NICE or job.nice + SWEEP_NICE
        job.requeue = 0
    end
    if job.script ~= nil and job.environment.PROJECT ~= nil then
        job.comment = "project:" .. job.environment.PROJECT
    end
    slurm.log_debug("job %s of user %d goes to %s", job.name, uid, job.partition)
    return slurm.SUCCESS
end

function slurm_job_modify(change, job, partitions, uid)
    if uid == 0 then
        return slurm.SUCCESS
    end
    if change.partition ~= nil and job.admin_comment ~= nil then
        return slurm.ESLURM_ACCESS_DENIED
    end
    if change.time_limit ~= slurm.NO_VAL and change.time_limit < job.time_limit then
        change.comment = "shortened"
    end
    return slurm.SUCCESS
end
