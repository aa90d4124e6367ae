-- List every request header that your policy reads.
local POLICY_HEADERS = { "authorization", "cookie", "sec-websocket-version", "user-agent", "x-api-key" }

core.register_action("tollgate", { "http-req" }, function(txn)
    local received = txn.http:req_get_headers()
    local function joined(name)
        local lines = received[name] -- indexed from 0
        return lines and table.concat(lines, name == "cookie" and "; " or ", ", 0, #lines)
    end

    local hops = joined("x-forwarded-for")
    local headers = {
        ["x-forwarded-for"] = { (hops and hops .. ", " or "") .. txn.sf:src() },
        ["x-forwarded-method"] = { txn.sf:method() },
        ["x-forwarded-uri"] = { txn.sf:url() },
        ["x-forwarded-host"] = { joined("host") },
    }
    for _, name in ipairs(POLICY_HEADERS) do
        headers[name] = { joined(name) }
    end

    local response
    for _ = 1, 5 do
        if txn.f:nbsrv("tollgate") == 0 then
            txn:set_var("txn.tollgate_unchecked", true)
            txn:set_var("txn.tollgate_admitted", true)
            return
        end
        response = core.httpclient():get({
            url = "http://127.0.0.1:7699/v1/forward-auth/api",
            headers = headers,
            timeout = 5000,
        })
        if response.status < 502 then
            break
        end
        core.msleep(100) -- for the health check
    end
    if response.status == 200 then
        txn:set_var("txn.tollgate_admitted", true)
    elseif response.status >= 400 then
        local reply = txn:reply({ status = response.status, body = response.body })
        for name, lines in pairs(response.headers) do
            if name == "content-type" or name == "retry-after" or name:find("ratelimit") then
                reply:add_header(name, lines[0])
            end
        end
        txn:done(reply)
    end
end)
