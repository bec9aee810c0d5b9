-- Gives a site's job_submit.lua the surroundings that it has in Slurm. Returns the function that makes one call.

local path, constants, ask, minutes_of = ...

-- The most bytes of messages and log lines from one call. Further ones are dropped.
local OUTPUT_BYTES_MAX <const> = 64 * 1024
-- Stands for nil in the tables of written values, which cannot hold nil itself.
local CLEARED <const> = {}

-- These stay usable if the script replaces the globals.
local error, ipairs, next, pcall, setmetatable = error, ipairs, next, pcall, setmetatable
local tonumber, tostring, type = tonumber, tostring, type
local strict_format, gmatch, pack, unpack = string.format, string.gmatch, table.pack, table.unpack

-- Debian and Ubuntu build Slurm with Lua 5.1, so scripts use what later versions have removed.

_G.unpack = unpack
_G.loadstring = load
string.gfind = gmatch
math.mod = math.fmod
function math.pow(base, exponent) return base ^ exponent end
function math.log10(number) return math.log(number, 10) end
function table.getn(list) return #list end

local function truncate(number)
    return math.tointeger((math.modf(number))) or (number < 0 and math.mininteger or math.maxinteger)
end

-- Lua 5.1 cuts off the fraction of a number for %d, where later versions raise an error.
function string.format(pattern, ...)
    local is_formatted, text = pcall(strict_format, pattern, ...)
    if is_formatted then
        return text
    end
    local values, index = pack(...), 0
    for conversion in gmatch(tostring(pattern), "%%[-+ #%d.]*(.)") do
        if conversion ~= "%" then
            index = index + 1
            if conversion:find("[cdiouxX]") and tonumber(values[index]) then
                values[index] = truncate(tonumber(values[index]))
            end
        end
    end
    is_formatted, text = pcall(strict_format, pattern, unpack(values, 1, values.n))
    return is_formatted and text or error(text, 2)
end

package.path = (path:match("^(.*)/") or ".") .. "/?.lua;/usr/share/lua/5.4/?.lua;/usr/share/lua/5.4/?/init.lua;"
    .. package.path
-- Debian and Red Hat keep modules that are written in C in these folders.
package.cpath = "/usr/lib/x86_64-linux-gnu/lua/5.4/?.so;/usr/lib/aarch64-linux-gnu/lua/5.4/?.so;"
    .. "/usr/lib64/lua/5.4/?.so;" .. package.cpath

-- The results of the call in progress, and the answers that the controller has given in it.
local verdict, output_bytes, answers
-- The warning about an unknown error name that the call in progress has read.
local misspelling

local function ask_once(topic, key)
    local question = topic .. " " .. (key or "")
    if answers[question] == nil then
        answers[question] = ask(topic, key or "") or {}
    end
    return answers[question]
end

-- The table `slurm`.

slurm = constants

local function fits_output(text)
    output_bytes = output_bytes + #text + 1
    return output_bytes <= OUTPUT_BYTES_MAX
end

function slurm.user_msg(text)
    text = tostring(text)
    if fits_output(text) then
        verdict.messages[#verdict.messages + 1] = text
    end
end

local function log(level, text)
    text = tostring(text)
    if fits_output(text) then
        verdict.log[#verdict.log + 1] = { level = level, text = text }
    end
end

-- A misspelt error name is nil, and a script that returns it accepts the request that it meant to refuse.
setmetatable(slurm, {
    __index = function(_, name)
        if type(name) == "string" and name:find("^ESLURM") then
            misspelling = "slurm." .. name .. " does not exist"
            log(0, misspelling)
        end
        return nil
    end,
})

function slurm.log_user(...) slurm.user_msg(string.format(...)) end
function slurm.error(text) log(0, text) end
function slurm.log(level, text) log(math.max(truncate(level), 0) + 1, text) end
for level, name in ipairs({ "error", "info", "verbose", "debug", "debug2", "debug3", "debug4" }) do
    slurm["log_" .. name] = function(...) log(level - 1, string.format(...)) end
end

function slurm.time_str2mins(text) return minutes_of(tostring(text)) end
function slurm.get_qos_priority(name) return ask("qos_priority", name) end

local function job_record(fields)
    return setmetatable(fields, {
        __index = function(_, name)
            return name == "script" and ask("script", tostring(fields.job_id)) or nil
        end,
    })
end

-- The controller sends the jobs in pages, so a long queue is never in memory as a whole.
slurm.jobs = setmetatable({}, {
    __index = function(_, id)
        local fields = ask("job", tostring(id))
        return fields and job_record(fields)
    end,
    __pairs = function()
        local page, index, last_id = {}, 0, "0"
        return function()
            if index == #page then
                page, index = ask("jobs_after", last_id), 0
                if #page == 0 then
                    return nil
                end
            end
            index = index + 1
            last_id = tostring(page[index].job_id)
            return last_id, job_record(page[index])
        end
    end,
})

slurm.reservations = setmetatable({}, {
    __index = function(_, name) return ask_once("reservations")[name] end,
    __pairs = function() return next, ask_once("reservations") end,
})

-- The arguments of the script's functions.

local NODE_FIELDS <const> = { nodes = true, total_nodes = true, total_cpus = true }

local function partition_list(names)
    local list = {}
    for _, name in ipairs(names) do
        list[name] = setmetatable({ name = name }, {
            __index = function(_, field)
                if NODE_FIELDS[field] then
                    return ask_once("partition_nodes", name)[field]
                end
                return ask_once("partitions")[name][field]
            end,
        })
    end
    return list
end

local function written_value(name, value)
    if value == nil then
        return CLEARED
    elseif type(value) ~= "string" and type(value) ~= "number" and type(value) ~= "boolean" then
        error(strict_format("%s cannot be set to a %s", name, type(value)), 3)
    end
    return value
end

local environment = setmetatable({}, {
    __index = function(_, name) return ask_once("environment")[name] end,
    __pairs = function() return next, ask_once("environment") end,
    __newindex = function(_, name, value)
        verdict.variables[tostring(name)] = written_value(name, value)
        ask_once("environment")[name] = value ~= nil and tostring(value) or nil
    end,
})

-- Fields with two names. The controller knows only the second.
local ALIASES <const> = {
    gres = "tres_per_node",
    oversubscribe = "shared",
    ntasks_per_tres = "ntasks_per_gpu",
    pack_job_offset = "het_job_offset",
}

-- The three fields for memory are views of one value, so a write to one replaces the others.
local MEMORY_FIELDS <const> = { pn_min_memory = true, min_mem_per_node = true, min_mem_per_cpu = true }

local function replace_memory(fields, name, value)
    local mib, is_per_cpu = tonumber(value), name == "min_mem_per_cpu"
    for field in next, MEMORY_FIELDS do
        fields[field], verdict.fields[field] = nil, nil
    end
    if mib == nil or mib >= slurm.NO_VAL64 then
        fields.pn_min_memory = slurm.NO_VAL64
    elseif is_per_cpu or mib >= slurm.MEM_PER_CPU then
        mib = truncate(is_per_cpu and mib or mib - slurm.MEM_PER_CPU)
        fields.min_mem_per_cpu, fields.pn_min_memory = mib, slurm.MEM_PER_CPU + mib
    else
        fields.min_mem_per_node, fields.pn_min_memory = truncate(mib), truncate(mib)
    end
end

local function job_description(fields)
    fields.environment = environment
    return setmetatable({}, {
        __index = function(_, name) return fields[ALIASES[name] or name] end,
        __newindex = function(_, name, value)
            name = ALIASES[name] or tostring(name)
            local written = written_value(name, value)
            -- A write that changes nothing must not round an amount of memory or a time limit.
            if value == fields[name] then
                return
            elseif MEMORY_FIELDS[name] then
                replace_memory(fields, name, value)
            elseif type(fields[name]) == "number" and tonumber(value) then
                fields[name] = truncate(tonumber(value))
            else
                fields[name] = value
            end
            verdict.fields[name] = written
        end,
    })
end

local is_loaded = false

local function run_script(request, job, partitions, uid)
    if not is_loaded then
        local chunk, why = loadfile(path)
        if not chunk then
            error(why, 0)
        end
        chunk()
        is_loaded = true
    end
    local name = job and "slurm_job_modify" or "slurm_job_submit"
    local entry = rawget(_G, name)
    if type(entry) ~= "function" then
        error(path .. " has no function " .. name, 0)
    elseif job then
        return entry(job_description(request), job_record(job), partition_list(partitions), uid)
    end
    return entry(job_description(request), partition_list(partitions), uid)
end

-- An error that is raised in this file, as by `slurm.log_user`, gets the line of the script that led to it.
local function locate_error(why)
    local inside = tostring(why):match("^prelude:%d+: (.*)")
    local level = 2
    while inside and debug.getinfo(level, "S") do
        local frame = debug.getinfo(level, "Sl")
        if frame.source:sub(1, 1) == "@" then
            return strict_format("%s:%d: %s", frame.short_src, frame.currentline, inside)
        end
        level = level + 1
    end
    return why
end

return function(cluster, ...)
    verdict, output_bytes, answers = { messages = {}, log = {}, fields = {}, variables = {} }, 0, {}
    slurm.CLUSTER_NAME = cluster
    misspelling = nil
    local has_returned, result = xpcall(run_script, locate_error, ...)
    if has_returned then
        -- As in Slurm, a function that returns no number accepts the request.
        verdict.code = truncate(tonumber(result) or 0)
        if misspelling and result == nil then
            slurm.user_msg("warning: job_submit.lua has returned nothing, and " .. misspelling)
        end
    else
        verdict.failure = tostring(result):sub(1, OUTPUT_BYTES_MAX)
    end
    return verdict
end
