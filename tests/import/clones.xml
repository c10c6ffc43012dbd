<!-- An opt-in cluster: a clone on one site, an address beside it, and a set of ordered and colocated resources. -->
<cib validate-with="pacemaker-3.0" admin_epoch="0" epoch="1" num_updates="0" have-quorum="1">
  <configuration>
    <crm_config>
      <cluster_property_set id="options">
        <nvpair id="stonith-enabled" name="stonith-enabled" value="false"/>
        <nvpair id="symmetric-cluster" name="symmetric-cluster" value="false"/>
      </cluster_property_set>
    </crm_config>
    <nodes>
      <node id="1" uname="m1">
        <instance_attributes id="m1-inst">
          <nvpair id="m1-site" name="site" value="east"/>
        </instance_attributes>
      </node>
      <node id="2" uname="m2">
        <instance_attributes id="m2-inst">
          <nvpair id="m2-site" name="site" value="east"/>
        </instance_attributes>
      </node>
      <node id="3" uname="m3">
        <instance_attributes id="m3-inst">
          <nvpair id="m3-site" name="site" value="west"/>
        </instance_attributes>
      </node>
    </nodes>
    <resources>
      <clone id="proxy-clone">
        <primitive id="proxy" class="ocf" provider="heartbeat" type="Dummy"/>
        <meta_attributes id="proxy-clone-meta">
          <nvpair id="proxy-clone-interleave" name="interleave" value="true"/>
        </meta_attributes>
      </clone>
      <primitive id="proxy-ip" class="ocf" provider="heartbeat" type="IPaddr2">
        <instance_attributes id="proxy-ip-inst">
          <nvpair id="proxy-ip-ip" name="ip" value="10.0.0.71"/>
          <nvpair id="proxy-ip-cidr_netmask" name="cidr_netmask" value="24"/>
        </instance_attributes>
      </primitive>
      <primitive id="job-a" class="ocf" provider="heartbeat" type="Dummy"/>
      <primitive id="job-b" class="ocf" provider="heartbeat" type="Dummy">
        <meta_attributes id="job-b-meta">
          <nvpair id="job-b-migration-threshold" name="migration-threshold" value="3"/>
        </meta_attributes>
      </primitive>
    </resources>
    <constraints>
      <rsc_location id="proxy-in-east" rsc="proxy-clone">
        <rule id="east" score="0">
          <expression id="is-east" attribute="site" operation="eq" value="east"/>
        </rule>
      </rsc_location>
      <rsc_location id="proxy-ip-on-m1" rsc="proxy-ip" node="m1" score="10"/>
      <rsc_location id="proxy-ip-on-m2" rsc="proxy-ip" node="m2" score="5"/>
      <rsc_location id="proxy-ip-on-m3" rsc="proxy-ip" node="m3" score="100"/>
      <rsc_colocation id="proxy-ip-with-proxy-clone" rsc="proxy-ip" with-rsc="proxy-clone" score="INFINITY"/>
      <rsc_location id="jobs-anywhere" rsc-pattern="^job-">
        <rule id="anywhere" score="0">
          <expression id="has-name" attribute="#uname" operation="defined"/>
        </rule>
      </rsc_location>
      <rsc_location id="job-a-on-m1" rsc="job-a" node="m1" score="30"/>
      <rsc_location id="job-b-on-m3" rsc="job-b" node="m3" score="20"/>
      <rsc_order id="jobs-in-order">
        <resource_set id="ordered-jobs">
          <resource_ref id="job-a"/>
          <resource_ref id="job-b"/>
        </resource_set>
      </rsc_order>
      <rsc_colocation id="jobs-together" score="INFINITY">
        <resource_set id="colocated-jobs">
          <resource_ref id="job-a"/>
          <resource_ref id="job-b"/>
        </resource_set>
      </rsc_colocation>
    </constraints>
  </configuration>
  <status/>
</cib>
