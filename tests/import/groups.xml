<!-- A group that follows its database, and a report that must avoid both. Only the database returns to its node. -->
<cib validate-with="pacemaker-3.0" admin_epoch="0" epoch="1" num_updates="0" have-quorum="1">
  <configuration>
    <crm_config>
      <cluster_property_set id="options">
        <nvpair id="stonith-enabled" name="stonith-enabled" value="false"/>
      </cluster_property_set>
    </crm_config>
    <nodes>
      <node id="1" uname="m1"/>
      <node id="2" uname="m2"/>
      <node id="3" uname="m3"/>
    </nodes>
    <resources>
      <primitive id="db" class="ocf" provider="heartbeat" type="Dummy">
        <meta_attributes id="db-meta">
          <nvpair id="db-failure-timeout" name="failure-timeout" value="5min"/>
        </meta_attributes>
      </primitive>
      <group id="web">
        <primitive id="web-ip" class="ocf" provider="heartbeat" type="IPaddr2">
          <instance_attributes id="web-ip-inst">
            <nvpair id="web-ip-ip" name="ip" value="10.0.0.70"/>
            <nvpair id="web-ip-cidr_netmask" name="cidr_netmask" value="24"/>
          </instance_attributes>
        </primitive>
        <primitive id="web-server" class="ocf" provider="heartbeat" type="Dummy">
          <meta_attributes id="web-server-meta">
            <nvpair id="web-server-migration-threshold" name="migration-threshold" value="2"/>
          </meta_attributes>
          <operations>
            <op id="web-start" name="start" interval="0" timeout="40s"/>
            <op id="web-stop" name="stop" interval="0" timeout="1min"/>
            <op id="web-monitor" name="monitor" interval="5s" timeout="15s"/>
          </operations>
        </primitive>
      </group>
      <primitive id="report" class="ocf" provider="heartbeat" type="Dummy">
        <meta_attributes id="report-meta">
          <nvpair id="report-resource-stickiness" name="resource-stickiness" value="INFINITY"/>
        </meta_attributes>
      </primitive>
      <primitive id="mail" class="ocf" provider="heartbeat" type="Dummy">
        <meta_attributes id="mail-meta">
          <nvpair id="mail-resource-stickiness" name="resource-stickiness" value="500"/>
        </meta_attributes>
      </primitive>
    </resources>
    <constraints>
      <rsc_location id="db-on-m1" rsc="db" node="m1" score="200"/>
      <rsc_location id="db-on-m2" rsc="db" node="m2" score="50"/>
      <rsc_location id="web-on-m3" rsc="web" node="m3" score="100"/>
      <rsc_colocation id="web-with-db" rsc="web" with-rsc="db" score="INFINITY"/>
      <rsc_order id="db-then-web" first="db" then="web"/>
      <rsc_colocation id="report-not-with-db" rsc="report" with-rsc="db" score="-INFINITY"/>
      <rsc_location id="report-on-m2" rsc="report" node="m2" score="20"/>
      <rsc_location id="mail-on-m1" rsc="mail" node="m1" score="100"/>
      <rsc_location id="mail-on-m2" rsc="mail" node="m2" score="10"/>
    </constraints>
    <rsc_defaults>
      <meta_attributes id="defaults-meta">
        <nvpair id="defaults-resource-stickiness" name="resource-stickiness" value="1"/>
      </meta_attributes>
    </rsc_defaults>
  </configuration>
  <status/>
</cib>
