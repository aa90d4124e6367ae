-- HAProxy's client has room for tune.http.maxhdr lines (default: 101), including those that it and this script add.
local MAX_HEADER_LINES = 90

-- These describe the client's connection or body, and would break the check.
local HOP_HEADERS = {
    ["connection"] = true, ["content-length"] = true, ["expect"] = true, ["host"] = true, ["http2-settings"] = true,
    ["keep-alive"] = true, ["proxy-connection"] = true, ["te"] = true, ["transfer-encoding"] = true, ["upgrade"] = true,
}

-- Returns the headers of the check, or nil if the client sent too many.
local function check_headers(txn)
    local received = txn.http:req_get_headers() -- the lines of each are indexed from 0
    -- HAProxy's client would invent these two. The node reads an empty value as absent.
    local headers = { ["accept"] = { "" }, ["user-agent"] = { "" } }
    local count = 0
    for name, lines in pairs(received) do
        if not (HOP_HEADERS[name] or name:find("^tollgate%-")) then
            headers[name] = { table.unpack(lines, 0, #lines) }
            count = count + #lines + 1
        end
    end
    -- The node trusts these five, so none may keep the client's value.
    local hops = headers["x-forwarded-for"]
    headers["x-forwarded-for"] = { (hops and table.concat(hops, ", ") .. ", " or "") .. txn.sf:src() }
    headers["x-forwarded-method"] = { txn.sf:method() }
    headers["x-forwarded-uri"] = { txn.sf:url() }
    headers["x-forwarded-host"] = { txn.sf:req_fhdr("host") }
    headers["x-forwarded-content-length"] = { txn.sf:req_fhdr("content-length") }
    return count <= MAX_HEADER_LINES and headers or nil
end

local function header(response, name)
    local lines = response.headers and response.headers[name]
    return lines and lines[0]
end

local logged_at

-- Admits a request that has no decision. Each thread logs the cause at most once a second.
local function admit_unchecked(txn, cause)
    txn:set_var("txn.tollgate_unchecked", true)
    txn:set_var("txn.tollgate_admitted", true)
    local now = core.now().sec
    if now ~= logged_at then
        logged_at = now
        txn:log(core.err, "tollgate: no decision, because " .. cause)
    end
end

core.register_action("tollgate", { "http-req" }, function(txn)
    local headers = check_headers(txn)
    if not headers then
        return txn:done(txn:reply({ status = 431, body = "too many request headers\n" }))
    end

    local response
    for _ = 1, 5 do
        -- A process that drains counts no servers, and has closed the private listener. After a reload, its successor
        -- responds there.
        local is_down = txn.f:nbsrv("tollgate") == 0
        if txn.sf:stopping() == "1" then
            is_down = response and response.status == 503
        end
        if is_down then
            return admit_unchecked(txn, "no node is reachable")
        end
        response = core.httpclient():get({
            url = "http://127.0.0.1:7699/v1/forward-auth/default",
            headers = headers,
            timeout = 5000,
        })
        local rejected = header(response, "tollgate-rejected")
        if rejected then
            return admit_unchecked(txn, "the node rejected the " .. rejected)
        end
        -- A refusal can have any status. Unlike HAProxy's own errors, it has `no-store`.
        if response.status < 502 or header(response, "cache-control") == "no-store" then
            break
        end
        core.msleep(100) -- for the health check
    end
    if response.status == 200 then
        txn:set_var("txn.tollgate_admitted", true)
    elseif response.status >= 400 then
        local reply = txn:reply({ status = response.status, body = response.body })
        for name, lines in pairs(response.headers) do
            if name == "content-type" or name == "cache-control" or name == "retry-after" or name:find("ratelimit") then
                reply:add_header(name, lines[0])
            end
        end
        txn:done(reply)
    end
end)
